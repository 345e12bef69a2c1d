"""`attach` on a GPU that is not the current one, and beside other users of NCCL."""

import pytest

pytestmark = pytest.mark.slow

EARLY = {
    "one_module": 3,
    "two_modules": 0,
    "sums_in_forward": 3,
    "sums_in_backward": 3,
    "torchs_backend": 0,
    "two_gpus": 6,
}
"""The buckets that worker 0 launches during the backward passes of three steps."""
SUMS = ("sums_in_forward", "sums_in_backward", "sums_during_a_round", "torchs_backend")


def result(gpus, name):
    cases = {*EARLY, *SUMS, "generators"} - ({"two_gpus"} if gpus.count < 4 else set())
    if gpus.count < 2 or name not in cases:
        pytest.skip("this needs more GPUs")
    return gpus.job(2, "beside.py", *sorted(cases))[name]


@pytest.mark.parametrize("name", EARLY)
def test_it_computes_what_one_process_does_and_overlaps_where_that_is_safe(gpus, name):
    found = result(gpus, name)
    assert found["difference"] < 1e-5
    assert found["early"] == EARLY[name]


@pytest.mark.parametrize("name", SUMS)
def test_the_sums_of_the_script_are_right(gpus, name):
    assert result(gpus, name)["sums"] == [2, 2, 2]


def test_a_checkpoint_has_the_generator_of_the_models_gpu(gpus):
    assert result(gpus, "generators")["restored"]
