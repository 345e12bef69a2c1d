"""Under plain auto, only a DeepSpeed engine that the Hugging Face Trainer trains may switch."""

import re
from importlib.util import find_spec

import pytest
from deepspeed_runs import NEEDS_DEEPSPEED, run

pytestmark = [
    *NEEDS_DEEPSPEED,
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("transformers"), reason="needs transformers"),
]


def run_cases(cli, *cases, code=0):
    options = {"program": "with_trainer.py", "imports": "transformers.trainer", "code": code}
    return run(cli, "ab", "auto", cases, **options)[1]


def test_the_engine_of_a_trainer_subclass_switches(cli):
    said = run_cases(cli, "switches,stage=3")
    assert "switching DeepSpeed(Model) to trickle" in said and "qsgd" not in said


def test_a_callback_that_keeps_a_moving_average_stays_on_qsgd(cli):
    said = run_cases(cli, "keeps_an_average")
    assert "because the script modifies parameters inside GatheredParameters" in said


def test_an_engine_that_a_callback_trains_stays_on_qsgd(cli):
    assert "auto:allow=trickle" in run_cases(cli, "trains_another_engine_in_a_callback")


@pytest.mark.parametrize("stage", [2, 3])
def test_a_callback_that_evaluates_on_each_rank_gets_an_error_with_both_remedies(cli, stage):
    said = run_cases(cli, f"evaluates_on_each_rank,stage={stage}", code=1)
    error = "arignote: error: .* after 12 backward passes.*all-reduce the value first, or .*=qsgd"
    assert re.search(error, said), said
