"""A script's own loop on GPUs: `attach`, and the backend of torch.distributed."""

import pytest

ATTACHED = ("default", "overlap", "asa", "weights", "a buffer on the host", "batch norm")


def results(gpus):
    if gpus.count < 2:
        pytest.skip("this needs two GPUs")
    return gpus.job(2, "loops.py")


@pytest.mark.parametrize("name", [*ATTACHED, "ddp", "asa, not current", "allreduce, not current"])
def test_it_computes_what_one_process_does(gpus, name):
    found = results(gpus)[name]
    assert found["difference"] < 1e-5
    assert name == "ddp" or found["resumes"]


@pytest.mark.parametrize("name", ["collectives", "collectives on one GPU"])
def test_the_collectives_of_the_backend(gpus, name):
    assert results(gpus)[name]["wrong"] == []


@pytest.mark.parametrize("name", ["default", "overlap", "batch norm"])
def test_a_step_waits_at_most_once(gpus, name):
    if not gpus.are_cpus:
        pytest.skip("real GPUs do not count the waits")
    found = results(gpus)[name]
    assert found["waits"] <= 1
    # These are a few values of one gradient, and the fingerprint of the weights.
    assert found["bytes to host"] <= 8 * 4 + 8


@pytest.mark.simulated_gpu
def test_the_backend_gives_tensors_to_nccl_if_it_can(simulated):
    found = results(simulated)
    assert (found["collectives"]["waits"], found["collectives"]["bytes to host"]) == (0, 0)
    assert found["collectives on one GPU"]["bytes to host"] > 0
    assert found["left"] == [0, [0]]
