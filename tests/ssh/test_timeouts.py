"""The time for files is added to all timeouts, and is taken back."""

from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/timeouts_for_files.py"


@pytest.mark.parametrize(("connect", "backend"), [("direct", "gloo"), ("tunnel", "arignote")])
def test_a_worker_may_be_late_by_the_time_for_its_files(cli, connect, backend):
    variables = {"ARIGNOTE_RULE": "qsgd", "ARIGNOTE_CONNECT": connect}
    first, _ = run_on_hosts(cli, "ab", PROGRAM, backend, **variables)
    # Gloo of torch 2.8 prints a line for each group.
    last = first.stdout.splitlines()[-1]
    assert last.startswith(backend) and "within 0.125 s" in last
