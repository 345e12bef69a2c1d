"""The choice between the passes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from arignote.base import accelerator
from arignote.base.log import logger
from arignote.rules.trickle.passes import check, tables
from arignote.rules.trickle.passes.base import Messages, Pass, Step, Vector
from arignote.rules.trickle.passes.with_torch import TorchPass


def _with_triton(vector: Vector) -> Pass:
    from arignote.rules.trickle.passes.with_triton import TritonPass

    return TritonPass(vector)


@cache
def has_kernel(dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether the Triton kernel is right on a GPU; if it is not, say so once."""
    fault = _fault_of_kernel(dtype, device)
    if fault:
        logger.warning(
            f"trickle cannot use its Triton kernel on {device} ({fault}), so it uses torch's "
            "operations, which need many more launches"
        )
    return not fault


def _fault_of_kernel(dtype: torch.dtype, device: torch.device) -> str:
    if dtype == torch.float64:
        return "the weights are float64"
    try:
        return check.fault_of(_with_triton, dtype, device)
    except Exception as error:
        # Triton may be missing, lack a C compiler, or not know this GPU.
        last_line = str(error).strip().rpartition("\n")[2]
        return f"{type(error).__name__}: {last_line}"


class FastestPass(Pass):
    """Uses compiled code while the tensors allow it, and otherwise torch's operations."""

    def __init__(self, vector: Vector) -> None:
        super().__init__(vector)
        self._general = TorchPass(vector)
        self._compiled: Pass | None = None
        if vector.common.is_cpu and not vector.has_lower_bits:
            # Importing Numba is slow.
            from arignote.rules.trickle.passes.with_numba import NumbaPass

            self._compiled = NumbaPass(vector)
        elif accelerator.is_gpu(vector.device) and has_kernel(vector.dtype, vector.device):
            self._compiled = _with_triton(vector)

    def _pass_for(self, tensors: Sequence[Tensor]) -> Pass:
        # A script may give a parameter other memory at any time.
        if self._compiled is not None and tables.can_address(self.vector, tensors):
            return self._compiled
        return self._general

    def sample(self, tensors: Sequence[Tensor]) -> None:
        self._pass_for(tensors).sample(tensors)

    def advance(self, step: Step, messages: Messages) -> None:
        self._pass_for(step.tensors).advance(step, messages)
