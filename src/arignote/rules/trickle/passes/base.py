"""The interface and formulas of `trickle`'s update pass, which applies and encodes messages.

A pass works in place on the tensors of one *vector* (all tensors of one dtype and device). With the
symbols of `rules/trickle/__init__.py`, it computes for each element:

    z        <- kept z                                       the weight decay of the common weights
    d         = x - origin                                   (`origins.py`)
    u         = origin + lower bits - z - own messages in flight
    change    = (s - 1) d - clip(k u, -4 |d|, 4 |d|)
    unsent    = u + d + change
    message   = Q(unsent + clip(l s d, -2 |unsent|, 2 |unsent|))                (`codec.py`)
    z        <- z + the mean of the messages that have arrived
    x        <- x + change + that mean - this worker's message in it

The weights are changed incrementally instead of being recomputed from z, so they stay bitwise
unchanged wherever the rule has nothing to add. The origin is rounded to the dtype of the weights.
If it is not finite, or if the optimizer skipped its step, d is 0.

All implementations compute a bitwise identical z, because they round each product and each sum
separately, in the order of the senders.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from arignote.base import accelerator
from arignote.rules.trickle.codec import Rows, SparseCodec
from arignote.rules.trickle.coefficients import Coefficients
from arignote.rules.trickle.origins import Origins
from arignote.rules.trickle.passes.windows import Windows

DECAY_LIMIT = 4.0
"""The decay of a residual element is at most this multiple of the element's update."""
AHEAD_LIMIT = 2.0
"""An element's look-ahead is at most this multiple of its residual. With 1, the final loss of a
simulated GPT on eight senders was 1 to 2% higher."""
OLD, NEW, ORIGIN = range(3)
"""The rows of `Vector.samples`: the weights before the step, those after it, and their origin."""


class Vector:
    """`trickle`'s flat state for all parameters that have the same dtype and device.

    Args:
        segments: the element range of each segment, keyed by its index in the `SparseCodec`.
        sampled: the elements of each tensor that are read before and after a step.
        is_on_host: keep the state (`common` and `lower_bits`) of GPU tensors in host memory.
    """

    def __init__(
        self,
        tensors: Sequence[Tensor],
        segments: dict[int, range],
        sampled: Sequence[range],
        *,
        is_on_host: bool = False,
    ) -> None:
        self.dtype = tensors[0].dtype
        self.precision = torch.finfo(self.dtype).eps
        self.device = tensors[0].device
        self.segments = segments
        self.lengths = [tensor.numel() for tensor in tensors]
        self.bounds = np.cumsum([0, *self.lengths])
        """Where each tensor begins, and where the last one ends."""
        elements = sum(self.lengths)
        wide = torch.promote_types(self.dtype, torch.float32)
        is_on_host = is_on_host and accelerator.is_gpu(self.device)
        self.windows = Windows(self.device) if is_on_host else None
        allocate: Callable[..., Tensor] = accelerator.pinned_zeros if is_on_host else torch.empty
        self.common = allocate(elements, dtype=wide, device=self.device)
        """The global weights (z), in at least float32."""
        self.has_lower_bits = wide != self.dtype
        self.lower_bits = allocate(
            elements * self.has_lower_bits, dtype=torch.bfloat16, device=self.device
        ).zero_()
        """Accumulates the changes that are too small to represent in 16-bit weights."""
        self.sampled = sampled
        numbers = np.repeat(np.arange(len(sampled)), [len(elements) for elements in sampled])
        places = np.fromiter(chain.from_iterable(sampled), np.int64)
        self.probes = np.stack([numbers, places])
        """For each sample, its tensor's index and its offset in that tensor; shape (2, samples)."""
        self.samples = torch.zeros(3, len(places), dtype=wide, device=self.device)

    def update(self, windows: Sequence[range], work: Callable[[int, Tensor, Tensor], None]) -> None:
        """Call `work(index, common, lower_bits)` on the device for each range in `windows`."""
        if self.windows is not None:
            self.windows.update((self.common, self.lower_bits), windows, work)
            return
        for number, window in enumerate(windows):
            part = slice(window.start, window.stop)
            work(number, self.common[part], self.lower_bits[part])

    def wait(self) -> None:
        """Wait for pending copies of the state to host memory, so that it is safe to access."""
        if self.windows is not None:
            self.windows.done.wait()

    def move_to_device(self) -> None:
        """Move the state from host memory to the GPU. Any `Pass` must then be rebuilt."""
        self.wait()
        self.common, self.lower_bits = self.common.to(self.device), self.lower_bits.to(self.device)
        self.windows = None


class Messages(NamedTuple):
    """The message buffer for an update pass, with its codec and the rows to read and write."""

    code: SparseCodec
    buffer: Tensor
    """A matrix of bytes on the device of the weights, with a row for each message."""
    rows: Rows
    shares: Sequence[float]
    """The weight of each message that has arrived."""


class Step(NamedTuple):
    """The inputs to an update pass: the weights, optimizer data and coefficients of one step."""

    tensors: Sequence[Tensor]
    origins: Origins
    kept: npt.NDArray[np.float64]
    """The fraction of z that weight decay leaves."""
    coefficients: Coefficients
    held: Sequence[int] = ()
    """The indices of the tensors whose weights must not be changed."""


class Pass(ABC):
    """Base class for implementations of `trickle`'s per-step pass over the weights."""

    def __init__(self, vector: Vector) -> None:
        self.vector = vector

    def plan(self, tensors: Sequence[Tensor]) -> None:  # noqa: B027
        """Prepare for the tensors' memory layout. Call this first and whenever it changes."""

    @abstractmethod
    def sample(self, tensors: Sequence[Tensor]) -> None:
        """Record the sampled weights before the optimizer step."""

    @abstractmethod
    def advance(self, step: Step, messages: Messages) -> None:
        """Sample the updated weights, apply the received messages and encode a new message."""


def is_skipped(samples: Any) -> Any:
    """Detect a skipped optimizer step: the state implies an update, but no sampled weight moved."""
    return (samples[NEW] == samples[OLD]).all() & (samples[NEW] != samples[ORIGIN]).any()
