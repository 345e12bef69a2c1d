"""Under trickle, all hosts have the same weights whenever they evaluate a DeepSpeed engine."""

import pytest
from deepspeed_runs import NEEDS_DEEPSPEED, VERSIONS, run, stages

pytestmark = NEEDS_DEEPSPEED


def test_what_prevents_the_averaging_and_frozen_weights_that_diverge(cli):
    names = "drops_a_forward_pass", "changes_frozen_weights", "leaves_offloaded_weights"
    names += "freezes_for_a_while", "evaluates_without_a_group"
    cases = ["freezes_for_a_while,stage=3", *(f"{name},stage=2" for name in names)]
    _, said = run(cli, "ab", "trickle:one_in=15,delay=2", cases, program="evaluating.py")
    assert said.count("the frozen weights of DeepSpeed(Sequential) differ") == 1, said


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_each_stage_averages_its_master_weights(cli, version):
    cases = [
        "averages,stage=1",
        "averages,stage=2,dtype=bf16,offload,round_robin_gradients",
        "averages,stage=3,dtype=bf16,init,offload,parameters",
        *stages("leaves_loaded_weights", "23"),
        *stages("only_one_host_evaluates", "23"),
        "leaves_gathered_weights",
    ]
    run(cli, "aabb", "trickle:one_in=15,delay=2", cases, program="evaluating.py", version=version)
