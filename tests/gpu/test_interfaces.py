"""Other projects' interfaces on GPUs: our backend of torch.distributed, and Horovod's."""

import pytest

COLLECTIVES = [[1.5, 1.5], [3, 3], [1, 2, 2], [2, 2], [1, 2], [1.5]]
HOROVOD = {
    "collectives": [COLLECTIVES] * 2,
    "side_stream": [[1.5, 1.5]] * 2,
    "training": pytest.approx([0, 0], abs=1e-5),
    "join": [[3], [3, 2]],
    "mixed": [COLLECTIVES] * 2,
}


@pytest.fixture(autouse=True)
def two_gpus(real):
    if real.count < 2:
        pytest.skip("this needs two GPUs")


def test_the_backend_returns_what_it_does_on_cpus(real):
    assert real.job(2, "backend.py")["wrong"] == [{}, {}]


@pytest.mark.parametrize("name", HOROVOD)
def test_horovod(real, name):
    assert real.job(2, "like_horovod.py", *HOROVOD)[name] == HOROVOD[name]
