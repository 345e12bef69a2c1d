"""Under qsgd, DDP's broadcast skips large buffers that are equal on all ranks."""

from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[2] / "support/worker_checks/buffer_broadcast.py"


@pytest.mark.parametrize(
    ("hosts", "way"), [("ab", "direct"), pytest.param("aab", "tunnel", marks=pytest.mark.slow)]
)
def test_equal_buffers_are_skipped_and_slow_ones_are_named(cli, hosts, way):
    variables = {"ARIGNOTE_RULE": "qsgd:bits=32", "ARIGNOTE_CONNECT": way}
    first, *others = run_on_hosts(cli, hosts, PROGRAM, "c" * len(hosts), **variables)
    assert first.stdout.count("checking") == 6
    changing, small = (line for line in first.stderr.splitlines() if "of buffers" in line)
    assert "broadcasts 0.26 MB of buffers in each step" in changing
    assert "about 0.26 s on this network: bank. " in changing
    assert ": small0, small1, small2 and 2 more. " in small and "broadcast_buffers=False" in small
    assert not any("of buffers" in one.stderr for one in others)
