"""Time the pass of trickle, and a fused AdamW step over the same weights."""

from __future__ import annotations

import time
from collections.abc import Callable

import numpy as np
import torch

from arignote.base import accelerator
from arignote.rules.trickle.code import Code, Rows
from arignote.rules.trickle.coefficients import Coefficients
from arignote.rules.trickle.origins import Origins, Terms
from arignote.rules.trickle.passes.base import Messages, Step, Vector
from arignote.rules.trickle.passes.fastest import FastestPass, has_kernel

GPU_WEIGHTS = 1 << 25
_CPU_WEIGHTS = 1 << 22
_TENSORS = 16
_ONE_IN = 63
_REPEATS = 3


def describe(device: torch.device) -> str:
    """Return a phrase with both times, for two senders and a delay of 2."""
    count = _CPU_WEIGHTS
    means = "Numba"
    if accelerator.is_gpu(device):
        count = GPU_WEIGHTS
        means = "Triton" if has_kernel(torch.float32, device) else "PyTorch operations"
    tensors = [torch.randn(count // _TENSORS, device=device) for _ in range(_TENSORS)]
    for tensor in tensors:
        tensor.grad = torch.randn_like(tensor)
    optimizer = torch.optim.AdamW(tensors, fused=True)
    adam_ms = _milliseconds(optimizer.step, device)
    pass_ms = _milliseconds(_pass_after(optimizer, count), device)
    return (
        f"for {count / 1e6:.0f}M parameters, trickle's update takes {pass_ms:.1f} ms with {means}, "
        f"compared with {adam_ms:.1f} ms for a fused AdamW step"
    )


def _pass_after(optimizer: torch.optim.AdamW, count: int) -> Callable[[], None]:
    (group,) = optimizer.param_groups
    tensors = group["params"]
    vector = Vector(tensors, {0: range(count)}, [range(0)] * _TENSORS)
    vector.common.zero_()
    code = Code(_ONE_IN, [count])
    buffer = torch.zeros(4, code.message_bytes, dtype=torch.uint8, device=vector.device)
    messages = Messages(code, buffer, Rows([0, 2], [0, 1], 3), [0.5, 0.5])
    states = [optimizer.state[tensor] for tensor in tensors]
    moments = ([state[name] for state in states] for name in ("exp_avg", "exp_avg_sq"))
    terms = np.array([Terms(group["lr"], group["eps"], is_adam=True)] * _TENSORS)
    origins = Origins(terms, next(moments), next(moments), [None] * _TENSORS)
    step = Step(tensors, origins, np.full(_TENSORS, 0.999), Coefficients(1.2, 0.05, 4.0))
    chosen = FastestPass(vector)
    chosen.plan(tensors)
    chosen.advance(step, messages)
    # Empty messages would be faster to add than real ones.
    buffer[:3] = buffer[3]
    return lambda: chosen.advance(step, messages)


def _milliseconds(work: Callable[[], object], device: torch.device) -> float:
    """Return the shortest of a few times, since the first one allocates memory."""
    times = []
    for _ in range(_REPEATS):
        begun = time.perf_counter()
        work()
        accelerator.Mark(device).wait()
        times.append(time.perf_counter() - begun)
    return 1e3 * min(times)
