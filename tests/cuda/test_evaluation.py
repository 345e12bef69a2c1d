"""The weights are averaged for an evaluation wherever trickle's state is, with late streams."""

from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/evaluating.py"


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "state"), [("ddp", "host"), ("fsdp", "gpu")])
def test_all_workers_evaluate_the_same_weights(cli, kind, state):
    variables = {
        "ARIGNOTE_RULE": f"trickle:one_in=15,delay=2,state={state}",
        "ARIGNOTE_CONNECT": "direct",
        "PYTORCH_STAND_IN_GPUS": "2",
        "PYTORCH_STAND_IN_DELAY_MS": "0.2",
        "PYTORCH_STAND_IN_TRITON": "0",
        "TESTS_DEVICE": "cuda",
    }
    cases = ["keeps_extra_bits", "broadcasts_buffers"] if kind == "ddp" else ["triggers"]
    run_on_hosts(cli, "ab", PROGRAM, kind, *cases, **variables)
