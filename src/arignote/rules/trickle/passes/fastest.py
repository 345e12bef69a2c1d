"""The choice between the passes."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from arignote.rules.trickle.passes import tables
from arignote.rules.trickle.passes.base import Messages, Pass, Step, Vector
from arignote.rules.trickle.passes.with_torch import TorchPass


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

    def _pass_for(self, tensors: Sequence[Tensor]) -> Pass:
        # A script may give a parameter other memory at any time.
        if self._compiled is not None and tables.can_address(self.vector, tensors):
            return self._compiled
        return self._general

    def sample(self, tensors: Sequence[Tensor]) -> None:
        self._pass_for(tensors).sample(tensors)

    def advance(self, step: Step, messages: Messages) -> None:
        self._pass_for(step.tensors).advance(step, messages)
