"""The layout of the messages of `trickle`, in the rows of a ring buffer.

A message consists of a header with control flags, the encoded update (`codec.py`), and a tail with
each tensor's weight decay rate and samples of the update (`coefficients.py`). While compression
adapts to the network, the sender's timings precede the header (`follower.py`).

Each step uses one row per sender. With slices, an extra row holds their mean (`slices.py`).
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from arignote.base.lazy import torch
from arignote.comm.gathers import Gather, Plan
from arignote.rules.trickle.codec import divide_up

HEADER_BYTES = 4
"""One byte for each field of `Flags`, plus one byte of padding."""
TIMING_BYTES = 8
"""Each row begins with a `Timing` as two float32 values, which checkpoints do not store."""


class Flags(NamedTuple):
    """The control flags of one sender."""

    stop: bool = False
    has_replaced: bool = False
    leaving: bool = False
    """Whether the sender is validating, saving or exiting, and therefore sends only a header."""


class Tail(NamedTuple):
    """The number of weight decay rates (float32) and update samples (bfloat16) in a message."""

    rates: int = 0
    samples: int = 0

    @property
    def size(self) -> int:
        """The size of the message tail in bytes, including alignment padding."""
        return 4 * self.rates + 4 * divide_up(self.samples, 2)


class Transfers(NamedTuple):
    """The planned network transfers for one entry of the message ring buffer."""

    headers: Plan
    """Headers are sent separately, because a sender that leaves the training loop sends no body."""
    bodies: Plan
    means: Plan | None
    """With slices, the second hop, which distributes the averaged slices."""
    header_bytes: int
    body_bytes: int
    """The bytes that this worker sends after the headers, over both hops."""


class AllGather:
    """One entry of the ring buffer: all senders' messages for a step, with views of the fields.

    Args:
        with_mean: the entry's rows of the buffer, starting at `first_row`.
    """

    def __init__(self, with_mean: torch.Tensor, first_row: int, senders: int, tail: Tail) -> None:
        self.with_mean = with_mean
        self.first_row = first_row
        self.rows = with_mean[:senders]
        tail_at = with_mean.shape[1] - tail.size
        self.encoded = with_mean[:, TIMING_BYTES:tail_at]
        self.tails = self.rows[:, tail_at:]
        self.decay_rates = self.tails.view(torch.float32)[:, : tail.rates]
        self.samples = self.tails.view(torch.bfloat16)[:, 2 * tail.rates :][:, : tail.samples]

        # A step uses NumPy's views, whose operations are several times cheaper than torch's.
        self.rates = self.decay_rates.numpy()
        self.sample_bits = self.samples.view(torch.int16).numpy().view(np.uint16)
        self.timings = self.rows[:, :TIMING_BYTES].view(torch.float32).numpy()
        self.flags = self.rows.numpy()[:, TIMING_BYTES : TIMING_BYTES + len(Flags._fields)]
        self.stop, self.has_replaced, self.leaving = self.flags.T
        """Each sender's flag."""

        self.transfers: Transfers | None = None
        self.reset()

    def reset(self) -> None:
        """Clear the transfer state so that this ring buffer entry can be reused."""
        self.parts: list[Gather] = []
        """The transfers of the headers and of the bodies, once they have been started."""
        self.is_reduced = False
        self.means: Gather | None = None
        self.has_arrived = False
