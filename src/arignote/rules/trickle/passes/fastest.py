"""Select the fastest working version of `trickle`'s update pass: Triton, Numba or PyTorch."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from arignote.base import accelerator
from arignote.base.env_vars import NO_COMPILER_VARIABLE
from arignote.base.log import session_logger
from arignote.rules.trickle.passes import check, tables
from arignote.rules.trickle.passes.base import Messages, Pass, Step, Vector
from arignote.rules.trickle.passes.with_torch import TorchPass


def _with_triton(vector: Vector) -> Pass:
    from arignote.rules.trickle.passes.with_triton import TritonPass

    return TritonPass(vector)


def reduce_with_triton(*arguments: Any) -> None:
    """Call `with_triton.reduce`, importing Triton only when it is needed."""
    from arignote.rules.trickle.passes.with_triton import reduce

    reduce(*arguments)


@cache
def has_kernel(dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether the Triton update kernel passes its self-test, and report a failure once."""
    instead = "PyTorch operations, which need many more kernel launches"
    return _is_right(lambda: check.fault_of(_with_triton, dtype, device), device, instead)


@cache
def has_reduce_kernel(dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether the Triton kernel that averages a message slice passes its self-test."""
    if not has_kernel(dtype, device):
        return False
    instead = "the CPU for averaging its slice"
    return _is_right(lambda: check.fault_of_reduce(reduce_with_triton, device), device, instead)


def _is_right(find_fault: Callable[[], str], device: torch.device, instead: str) -> bool:
    try:
        fault = find_fault()
    except Exception as error:
        # Triton may be missing, have no C compiler, or not support this GPU.
        last_line = str(error).strip().rpartition("\n")[2]
        fault = f"{type(error).__name__}: {last_line}"
    if fault:
        say = session_logger.info if NO_COMPILER_VARIABLE in os.environ else session_logger.warning
        say(
            f"trickle cannot use its Triton kernel on {device} ({fault}), so it falls back to "
            f"{instead}"
        )
    return not fault


class FastestPass(Pass):
    """Runs the update pass with Numba or Triton if possible, and with PyTorch ops otherwise."""

    def __init__(self, vector: Vector) -> None:
        super().__init__(vector)
        self._general: Pass = TorchPass(vector)
        self._compiled: Pass | None = None
        if vector.samples.is_cpu and not vector.has_lower_bits:
            # Importing Numba is slow.
            from arignote.rules.trickle.passes.with_numba import NumbaPass

            self._compiled = NumbaPass(vector)
        elif accelerator.is_gpu(vector.device) and has_kernel(vector.dtype, vector.device):
            self._compiled = _with_triton(vector)

    def plan(self, tensors: Sequence[Tensor]) -> None:
        self._chosen = self._general
        if self._compiled is not None and tables.can_address(self.vector, tensors):
            self._chosen = self._compiled
        self._chosen.plan(tensors)

    def sample(self, tensors: Sequence[Tensor]) -> None:
        self._chosen.sample(tensors)

    def advance(self, step: Step, messages: Messages) -> None:
        self._chosen.advance(step, messages)
