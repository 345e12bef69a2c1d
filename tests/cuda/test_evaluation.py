"""The weights are averaged for an evaluation wherever trickle's state is, with late streams."""

from pathlib import Path

import deepspeed_runs
import pytest
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/evaluating.py"
RULE = "trickle:one_in=15,delay=2"
pytestmark = pytest.mark.slow


def run(cli, hosts, rule, *arguments, **variables):
    variables |= {
        "ARIGNOTE_RULE": rule,
        "ARIGNOTE_CONNECT": "direct",
        "PYTORCH_STAND_IN_GPUS": str(len(hosts)),
        "PYTORCH_STAND_IN_DELAY_MS": "0.2",
        "PYTORCH_STAND_IN_TRITON": "0",
        "TESTS_DEVICE": "cuda",
    }
    run_on_hosts(cli, hosts, *arguments, **variables)


@pytest.mark.parametrize(("kind", "state"), [("ddp", "host"), ("fsdp", "gpu")])
def test_all_workers_evaluate_the_same_weights(cli, kind, state):
    of_ddp = ["keeps_extra_bits", "broadcasts_buffers", "leaves_loaded_weights"]
    cases = of_ddp if kind == "ddp" else ["triggers"]
    run(cli, "ab", f"{RULE},state={state}", PROGRAM, kind, *cases)


def test_several_workers_on_a_host(cli):
    run(cli, "aab", f"bsp/{RULE}", PROGRAM, "ddp", "broadcasts_buffers", "drops_a_forward_pass")


@deepspeed_runs.has_newest
def test_deepspeed(cli):
    variables = {"PYTHONPATH": deepspeed_runs.path_for(cli), "TRITON_CACHE_DIR": str(cli.folder)}
    program = deepspeed_runs.PROGRAMS / "evaluating.py"
    run(cli, "ab", RULE, program, "found", "drops_a_forward_pass,stage=2", **variables)
