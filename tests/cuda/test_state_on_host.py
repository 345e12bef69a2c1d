"""trickle gives the same bits with its state in host memory, although the streams run late."""

import json
import math
from pathlib import Path
from types import SimpleNamespace

import cuda_stand_in
import pytest
import torch
from pretended_hosts import run_on_hosts

from arignote.base import accelerator
from arignote.base.log import collected_warnings
from arignote.rules.trickle import cost
from arignote.rules.trickle.passes import windows
from arignote.rules.trickle.passes.base import Vector

PROGRAM = Path(__file__).parent / "programs/state_on_host.py"
GPU = torch.device("cuda", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "dtype", "has_triton"),
    [
        ("ddp", "bfloat16", False),
        ("ddp", "float32", True),
        ("fsdp", "float32", False),
        ("fsdp", "bfloat16", True),
        ("attach", "bfloat16", False),
        ("attach", "bfloat16", True),
    ],
)
def test_every_placement_gives_the_same_bits(cli, kind, dtype, has_triton):
    variables = {
        "ARIGNOTE_CONNECT": "direct",
        "PYTORCH_STAND_IN_GPUS": "2",
        "PYTORCH_STAND_IN_DELAY_MS": "0.2",
        "PYTORCH_STAND_IN_TRITON": str(int(has_triton)),
    }
    if kind != "attach":
        variables["ARIGNOTE_RULE"] = "trickle"
    workers = run_on_hosts(cli, "ab", PROGRAM, kind, dtype, **variables)
    for rank, worker in enumerate(workers):
        results, launches = json.loads(worker.stdout.partition("RESULT")[2])
        gpu, host, auto = results[dtype].values()
        assert (gpu.pop("places"), host.pop("places")) == ("ggggg", "hhhhh")
        assert auto.pop("places") == ("hhhhh" if rank else "hgggg")
        assert gpu == host == auto
        assert bool(launches) == has_triton
        assert not has_triton or "cannot use its Triton kernel" not in worker.stderr
        assert "Traceback" not in worker.stderr
        if kind == "attach":
            assert len(gpu["stored"]) == 4
            assert gpu["resumed"] == {name: gpu[name] for name in ("common", "weights")}
    assert "stays in host memory" in workers[1].stderr


def vector_on_host(length):
    weights = torch.zeros(length, dtype=torch.bfloat16, device=GPU)
    return Vector([weights], {0: range(length)}, [range(0)], is_on_host=True)


@pytest.mark.parametrize("slow", ["upload", "work", "download"])
def test_windows_wait_for_the_slowest_stream_without_blocking_the_host(slow, monkeypatch):
    vector = vector_on_host(75)
    vector.common.copy_(torch.arange(75))
    stream = {"upload": vector.windows._up, "download": vector.windows._down}.get(slow)
    if stream:
        monkeypatch.setattr(stream, "copy_", cuda_stand_in.delay(5)(stream.copy_))

    def work(number, common, lower_bits):
        with cuda_stand_in.delay(5 if slow == "work" else 0):
            common.mul_(2)
            lower_bits.add_(number)

    before = cuda_stand_in.counts()
    for _ in range(2):
        vector.update([range(start, min(start + 10, 75)) for start in range(0, 75, 10)], work)
    assert (cuda_stand_in.counts() - before).waits == 0
    vector.wait()
    assert vector.common.tolist() == [4 * index for index in range(75)]
    assert vector.lower_bits.tolist() == [2 * (index // 10) for index in range(75)]


def test_pinned_memory_is_not_rounded_up_and_ends_with_its_last_view(monkeypatch):
    closed = []
    close = accelerator.PinnedMemory.close
    monkeypatch.setattr(accelerator.PinnedMemory, "close", lambda one: closed.append(close(one)))
    vector = accelerator.pinned_zeros(1025, torch.float32, GPU)
    assert vector.is_pinned() and vector.untyped_storage().nbytes() == 4100
    view = vector[5:]
    del vector
    assert not closed and not view.any()
    del view
    assert len(closed) == 1


def test_the_measured_pass_uses_the_given_placement_and_frees_its_sample(monkeypatch):
    monkeypatch.setattr(windows, "ELEMENTS", 3840)
    weights = [torch.ones(5 * 3840, device=GPU)]
    copies = {}
    allocated = torch.cuda.memory_allocated(GPU)
    # The first call also checks the Triton kernel.
    for state in ("gpu", "gpu", "host"):
        before = cuda_stand_in.counts()
        assert 0 < cost.pass_seconds(weights, state) < math.inf
        copies[state] = (cuda_stand_in.counts() - before).copies
    assert copies["host"] >= copies["gpu"] + 3 * 5 * 2, "three passes copy five windows both ways"
    assert torch.cuda.memory_allocated(GPU) == allocated


def test_a_failure_to_pin_the_state_gets_one_warning(monkeypatch):
    accelerator._warn_about_pinning.cache_clear()
    with collected_warnings() as warnings:
        vector_on_host(75)
        assert not warnings
        refusing = SimpleNamespace(cudaHostRegister=lambda *_: 2)
        with monkeypatch.context() as patched:
            patched.setattr(torch.cuda, "cudart", lambda: refusing)
            vectors = [vector_on_host(75) for _ in range(2)]
    assert len(warnings) == 1 and "could not pin" in warnings[0]
    assert not vectors[0].common.any()
