"""The layout of the messages of `trickle`, in the rows of a ring buffer.

A message has a header with control flags, the encoded step (`code.py`), and a tail. That has the
rate of weight decay of each tensor, and samples of the step (`coefficients.py`). While the amount
follows the link, the sender's timing travels in front of the header (`follower.py`).

Each sender has a row in each step. With slices, their mean has one more (`slices.py`).
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from arignote.base.lazy import torch
from arignote.comm.gathers import Gather, Plan
from arignote.rules.trickle.code import divide_up

HEADER_BYTES = 4
"""A byte for each of `Flags`, and one that aligns what follows."""
TIMING_BYTES = 8
"""A row begins with a `Timing` in float32, which is not stored with the message."""


class Flags(NamedTuple):
    """The control flags of one sender."""

    stop: bool = False
    has_replaced: bool = False
    leaving: bool = False
    """It makes no step now, but validates, saves or ends, and so sends only a header."""


class Tail(NamedTuple):
    """The numbers of the rates, which are float32, and of the samples, which are bfloat16."""

    rates: int = 0
    samples: int = 0

    @property
    def size(self) -> int:
        """The bytes, with those that align the next message."""
        return 4 * self.rates + 4 * divide_up(self.samples, 2)


class Transfers(NamedTuple):
    """How the messages of one place in the ring cross the network."""

    headers: Plan
    """They travel apart from the rest, because a sender that leaves sends no more."""
    bodies: Plan
    means: Plan | None
    """With slices, the second hop."""
    header_bytes: int
    body_bytes: int
    """What this worker sends, in both hops."""


class AllGather:
    """One place in the ring: the messages of all senders from one step, and views of their parts.

    Args:
        with_mean: its rows of the buffer, from `first_row` on.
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
        """Forget the transfers of the step that had this place before."""
        self.parts: list[Gather] = []
        """The transfers of the headers and of the bodies, once they have been started."""
        self.is_reduced = False
        self.means: Gather | None = None
        self.has_arrived = False
