"""Default settings that depend on the device, and the error if its memory is full."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
from torch import nn

from arignote.base import accelerator
from arignote.comm.location import Location
from arignote.config.settings import Settings
from arignote.trainer.device import (
    explain_nondeterminism,
    explain_out_of_memory,
    wants_channels_last,
    with_device_defaults,
)

CPU, GPU = torch.device("cpu"), torch.device("cuda:0")
GIB = 2**30
ADVICE = r"\. Reduce --batch-size \(and train.validation_batch_size, .*\), use a smaller model"


def settings(**sections: Any) -> Settings:
    return Settings(**sections)


@pytest.mark.parametrize(
    ("device", "capability", "precision"),
    [(CPU, None, "fp32"), (GPU, (7, 5), "fp32"), (GPU, (8, 0), "bf16"), (GPU, (9, 0), "bf16")],
)
def test_precision(monkeypatch: Any, device: Any, capability: Any, precision: str) -> None:
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    assert with_device_defaults(Settings(), device, 2).train.precision == precision
    given = settings(train={"precision": "fp64"})
    assert with_device_defaults(given, device, 2).train.precision == "fp64"


@pytest.mark.parametrize(
    ("workers", "rule", "optimizer", "precision", "fused"),
    [
        (1, "bsp", "sgd", "fp32", True),
        (1, "bsp", "rmsprop", "fp32", False),
        (1, "bsp", "sgd", "fp16", False),
        (2, "bsp:sharded=off", "sgd", "fp32", False),
        (2, "easgd", "sgd", "fp32", True),
        (2, "bsp/diloco", "adam", "fp32", True),
    ],
)
def test_fused(workers: int, rule: str, optimizer: str, precision: str, fused: bool) -> None:
    given = settings(
        run={"rule": rule}, optimizer={"name": optimizer}, train={"precision": precision}
    )
    assert with_device_defaults(given, CPU, workers).optimizer.fused == fused
    explicit = settings(run={"rule": rule}, optimizer={"name": "sgd", "fused": not fused})
    assert with_device_defaults(explicit, CPU, workers).optimizer.fused == (not fused)


def test_channels_last() -> None:
    convolution = nn.Sequential(nn.Sequential(nn.Conv2d(3, 4, 3)))
    assert wants_channels_last(Settings(), convolution)
    assert not wants_channels_last(Settings(), nn.Linear(3, 4))
    assert not wants_channels_last(settings(train={"channels_last": False}), convolution)
    assert wants_channels_last(settings(train={"channels_last": True}), nn.Linear(3, 4))


@pytest.fixture
def gpu(monkeypatch: Any) -> torch.device:
    monkeypatch.setattr(accelerator, "memory_bytes", lambda index: (GIB, 80 * GIB))
    return GPU


TORCH = (
    "CUDA out of memory. Tried to allocate 1.50 GiB. GPU 0 has a total capacity of 79.15 GiB of "
    "which 12.00 MiB is free."
)


def at(rank: int, gpu: int) -> Location:
    return Location(rank, "a", f"cuda:{gpu}", "H100", f"GPU-{gpu}", "0", 1, "", "")


def test_an_error_of_a_full_device_becomes_one_line(gpu: torch.device) -> None:
    where, full = [at(0, 0), at(1, 1), at(2, 0)], torch.cuda.OutOfMemoryError(TORCH)
    assert re.match(
        r"worker 2: cuda:0 on host a \(H100\), which is shared by 2 workers, ran out of memory "
        r"while allocating 1.50 GiB \(1.00 of 80.00 GiB free\)" + ADVICE,
        str(explain_out_of_memory(full, where, 2)),
    )
    assert "(H100) ran out of memory while allocating 1.50" in str(
        explain_out_of_memory(full, where, 1)
    )
    bare = RuntimeError("CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")
    assert "(H100) ran out of memory (1.00 of" in str(explain_out_of_memory(bare, where, 1))
    other = RuntimeError("shape mismatch")
    assert explain_out_of_memory(other, where, 0) is other
    # A server, and a worker that is not connected yet, have no location.
    assert explain_out_of_memory(full, where, 3) is full
    assert explain_out_of_memory(full, [], 0) is full


def test_a_missing_deterministic_kernel_names_both_settings_that_need_it() -> None:
    refusal = RuntimeError("avg_pool3d_backward_cuda does not have a deterministic implementation")
    assert str(explain_nondeterminism(refusal)) == (
        "PyTorch has no deterministic implementation of avg_pool3d_backward_cuda on this device, "
        "but train.deterministic and --logical-workers require one. Use a different layer, or "
        "train without these options."
    )
