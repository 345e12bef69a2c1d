"""Track whether a forward pass with gradients may still get its backward pass.

The weights must not change between the two passes. But a script may also drop the result of a
forward pass, for example to skip a batch. So the autograd nodes of the outputs hold a marker, which
is freed together with them.
"""

from __future__ import annotations

import weakref
from typing import Any

from arignote.base.internals.autograd import nodes_of_outputs


class _Marker:
    """Lives as long as the autograd graph of one forward pass."""


class PendingPasses(list["weakref.ref[_Marker] | None"]):
    """The forward passes of one model since its last backward pass or step.

    The caller appends None when a pass begins, and `end` replaces it with the marker. A pass whose
    outputs do not reveal its graph remains None.
    """

    def end(self, outputs: Any) -> None:
        """Record the outputs of the last forward pass."""
        if self and self[-1] is None and (nodes := nodes_of_outputs(outputs)):
            marker = _Marker()
            for node in nodes:
                node.metadata[_Marker] = marker
            self[-1] = weakref.ref(marker)

    def awaits_backward(self) -> bool:
        """Return whether any of the passes may still get a backward pass."""
        self[:] = [marker for marker in self if marker is None or marker() is not None]
        return bool(self)
