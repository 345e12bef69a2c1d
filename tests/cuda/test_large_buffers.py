"""Under qsgd, the ranks compare large buffers with checksums that they compute on the GPU."""

from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/buffer_broadcast.py"
CHECKS = "only_changed_buffers_are_sent", "only_large_buffers_cost_a_collective_and_a_wait"


@pytest.mark.parametrize(
    ("devices", "way", "checks"),
    [
        pytest.param("gg", "direct", (*CHECKS, "uneven_inputs"), id="nccl"),
        pytest.param("gg", "tunnel", CHECKS[:1], id="tunnel", marks=pytest.mark.slow),
        pytest.param("gc", "direct", CHECKS[:1], id="beside a CPU", marks=pytest.mark.slow),
    ],
)
def test_equal_buffers_are_skipped(cli, devices, way, checks):
    variables = {"ARIGNOTE_RULE": "qsgd:bits=32", "ARIGNOTE_CONNECT": way}
    variables["PYTORCH_STAND_IN_DELAY_MS"] = "0.2"
    first, _ = run_on_hosts(cli, "ab", PROGRAM, devices, *checks, **variables)
    assert first.stdout.count("checking") == len(checks)
