"""Benchmark the `trickle` rule's update against a fused AdamW step, for doctor's report."""

from __future__ import annotations

import torch

from arignote.base import accelerator
from arignote.rules.trickle import cost
from arignote.rules.trickle.passes.fastest import has_kernel

GPU_WEIGHTS = 1 << 25
_CPU_WEIGHTS = 1 << 22
_TENSORS = 16
_ONE_IN = 63


def describe(device: torch.device) -> str:
    """Time a `trickle` update and a fused AdamW step, and return a sentence that compares them."""
    count = _CPU_WEIGHTS
    means = "Numba"
    if accelerator.is_gpu(device):
        count = GPU_WEIGHTS
        means = "Triton" if has_kernel(torch.float32, device) else "PyTorch operations"
    adam_ms = 1e3 * _adam_seconds(count, device)
    pass_ms = 1e3 * cost.time_sample(count, torch.float32, device, one_in=_ONE_IN)
    return (
        f"for {count / 1e6:.0f}M parameters, trickle's update takes {pass_ms:.1f} ms with {means}, "
        f"compared with {adam_ms:.1f} ms for a fused AdamW step"
    )


def _adam_seconds(count: int, device: torch.device) -> float:
    tensors = [torch.randn(count // _TENSORS, device=device) for _ in range(_TENSORS)]
    for tensor in tensors:
        tensor.grad = torch.randn_like(tensor)
    optimizer = torch.optim.AdamW(tensors, fused=True)
    optimizer.step()
    return cost.shortest_seconds(optimizer.step, device)
