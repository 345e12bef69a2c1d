"""A SIGTERM stops all of Lightning's workers at the same step."""

import json
from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts
from torch_launch import run_workers, started_workers

SCRIPT = Path(__file__).parent / "user_scripts" / "terminated.py"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "package", "way"),
    [
        ("trickle", "lightning", "auto"),
        ("qsgd", "pytorch_lightning", "tunnel"),
        ("local-sgd:period=1", "lightning", "auto"),
    ],
)
def test_all_workers_stop_at_the_same_step(cli, rule, package, way):
    variables = {"ARIGNOTE_RULE": rule, "ARIGNOTE_CONNECT": way}
    for worker in run_on_hosts(cli, "ab", SCRIPT, package, **variables):
        # These are the last step, and the step whose hook has seen `received_sigterm`.
        assert json.loads(worker.stdout.partition("ENDS")[2]) == {
            "first": [6, 6],
            "second": [6, 6],
            "both": [6, 6],
            "none": "finished",
            "start": [2, 2],
            "last step": [20, None],
            "short validation": [12, 12],
            "long validation": [10, None],
        }


@pytest.mark.slow
def test_a_worker_with_fewer_batches_is_named(cli):
    with started_workers(cli, 2, SCRIPT, "lightning", "uneven", ARIGNOTE_RULE="trickle") as waits:
        assert "has left its training loop" in waits[1]().stderr


@pytest.mark.slow
@pytest.mark.cold
def test_lightning_may_be_what_imports_torch(cli):
    script = "import pytorch_lightning as L; assert L.Trainer._teardown.__wrapped__"
    run_workers(cli, 1, "-c", script, ARIGNOTE_RULE="trickle")
