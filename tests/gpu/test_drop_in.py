"""`arignote run --rule` on GPUs, for a DDP script that names NCCL and its devices."""

import pytest


def results(gpus, rule, period):
    if gpus.count < 2:
        pytest.skip("this needs two GPUs")
    return gpus.job(2, "drop_in.py", str(period), options=("--rule", rule))


@pytest.mark.parametrize("name", ["batch norm", "own buffers", "SyncBatchNorm"])
def test_bsp_computes_what_ddp_means(gpus, name):
    found = results(gpus, "bsp", 0)[name]
    assert found["weights"] < 1e-5
    assert found["buffers"] < 1e-5


@pytest.mark.slow
def test_local_sgd_averages_the_weights(gpus):
    assert results(gpus, "local-sgd:period=2", 2)["batch norm"]["weights"] < 1e-5
