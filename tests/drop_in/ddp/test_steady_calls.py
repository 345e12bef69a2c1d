"""A steady step of trickle makes few calls in Python, and none for each tensor or frozen module."""

import json
import os
from importlib.util import find_spec
from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

TESTS = Path(__file__).parents[2]
PROGRAM = TESTS / "support/worker_checks/steady_calls.py"
RULE = "trickle:one_in=15,delay=1"
MOST_CALLS = 300


def calls(cli, *arguments, **variables):
    first, _ = run_on_hosts(cli, "ab", PROGRAM, *arguments, ARIGNOTE_RULE=RULE, **variables)
    return json.loads(first.stdout)


def assert_no_call_for_each(few, many):
    # How often a worker finds a message missing, and looks again, depends on timing.
    assert many["own"] - few["own"] < 27 and many["all"] - few["all"] < 100


def test_300_tensors_take_at_most_300_calls_also_among_frozen_modules(cli):
    found = calls(cli, "cpu", "plain:15", "plain:150", "lora:150")
    assert 100 < found["plain:150"]["own"] <= MOST_CALLS
    assert found["lora:150"]["own"] <= MOST_CALLS
    assert_no_call_for_each(found["plain:15"], found["plain:150"])
    assert_no_call_for_each(found["plain:15"], found["lora:150"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sgd", "coupled decay", "unknown"])
def test_other_optimizers_take_no_call_for_each_tensor(cli, kind):
    assert_no_call_for_each(*calls(cli, "cpu", f"{kind}:15", f"{kind}:150").values())


@pytest.mark.slow
def test_3000_tensors_take_no_more_calls(cli):
    assert_no_call_for_each(*calls(cli, "cpu", "plain:150", "plain:1500").values())


@pytest.mark.slow
@pytest.mark.simulated_gpu
@pytest.mark.skipif(not find_spec("triton"), reason="needs Triton")
def test_simulated_gpus_take_at_most_300_calls(cli):
    paths = os.pathsep.join([str(TESTS / "gpu/simulated"), cli.environment["PYTHONPATH"]])
    found = calls(cli, "cuda", "plain:15", "lora:150", PYTHONPATH=paths)
    assert 100 < found["lora:150"]["own"] <= MOST_CALLS
    assert found["lora:150"]["own"] - found["plain:15"]["own"] < 27
