"""Every route with 1 to 8 workers on the GPUs of this host."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ORDERED = ("shm:fp32", "asa:fp32", "hier:fp32", "ipc:fp32")
"""These sum in the order of the ranks, so they give the same bits as a CPU."""
HALF = ("asa:fp16", "asa:bf16")


@pytest.mark.parametrize("workers", [1, 2, 3, 8])
@pytest.mark.parametrize("way", [*ORDERED, "allreduce:fp32", "nccl:fp32", *HALF])
def test_results_are_those_of_a_cpu(real, workers, way):
    found = real.job(workers, "routes.py")[way]
    if way == "nccl:fp32" and real.count < workers:
        assert "two workers on the same GPU" in found["refused"]
        return
    assert "refused" not in found, found
    assert found["same"]
    assert found["error"] < (0.1 if way in HALF else 1e-5)
    if way in ORDERED or (workers <= 2 and way not in HALF):
        assert found["exact"]


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("way", ["asa:fp32", *HALF])
def test_asa_has_the_same_bits_on_the_device(real, count, way):
    if not real.are_cpus:
        pytest.skip("only on the stand-in can one MPI be CUDA-aware or not")
    found = real.job(count, "routes.py")
    there = found[f"{way}, CUDA-aware"]
    assert "directly because MPI is CUDA-aware" in there["memory"]
    assert "through pinned host memory because MPI is not CUDA-aware" in found[way]["memory"]
    assert there["digests"] == found[way]["digests"]


def test_memory_on_the_device(real):
    """Staging needs no device memory, and ipc only a block. (Vectors of three sizes are there.)"""
    found = real.job(2, "routes.py")
    for way in ("shm:fp32", "hier:fp32"):
        assert found[way]["peak_vectors"] < 1.5
    assert found["ipc:fp32"]["peak_vectors"] < 4


@pytest.mark.parametrize(("end", "code"), [("clean", 0), ("killed", 1)])
def test_ipc_leaves_no_shared_memory(real, end, code):
    done = real.arignote("run", "-n", "2", str(Path(__file__).parent / "programs/lender.py"), end)
    assert done.returncode == code, done.stderr
    files = [Path((real.folder / f"{end}-{rank}.txt").read_text()) for rank in range(2)]
    assert [file for file in files if file.exists()] == []
