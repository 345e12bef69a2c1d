"""Temporarily average the workers' models for validation and saving (the consensus model)."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

    from arignote.comm.base import Communicator
    from arignote.exchange.buffer_mean import BufferMean
    from arignote.exchange.exchange import Exchange
    from arignote.recorder.phases import Recorder
    from arignote.replica.base import Replica


@contextmanager
def restored(replica: Replica, vectors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield copies of `vectors`, and restore the vectors from these copies when the block exits."""
    own = [vector.clone() for vector in vectors]
    try:
        yield own
    finally:
        if own:
            # The block may have made the flat copies stale, and stale copies are not published.
            replica.prepare_parameters()
        for vector, kept in zip(vectors, own, strict=True):
            vector.copy_(kept)
        replica.publish_parameters()


class Consensus:
    """Temporarily averages weights and buffers across workers for validation and saving."""

    def __init__(self, comm: Communicator, exchange: Exchange, recorder: Recorder) -> None:
        self._comm = comm
        self._exchange = exchange
        self._recorder = recorder
        self._buffer_mean: BufferMean | None = None

    @contextmanager
    def mean(
        self, replica: Replica, weights: Sequence[torch.Tensor], weight: float | None = None
    ) -> Iterator[None]:
        """Average `weights` and buffers for the duration of the block. All ranks must call this.

        Args:
            weight: this worker's weight in the mean; see `Rule.average`.
        """
        from arignote.exchange.buffer_mean import BufferMean
        from arignote.replica.constants import set_aside

        buffers = replica.named_buffers()
        if self._comm.size == 1 or not (weights or buffers):
            yield
            return
        what = "the weight averaging before validation or saving"
        own_buffers = {name: set_aside(buffer) for name, buffer in buffers.items()}
        with restored(replica, weights) as own:
            self._comm.synchronize(what)
            # A lossy codec would put its error into the model that is validated and saved.
            exchange = self._exchange.lossless()
            for vector in weights:
                exchange.mean_(vector, weight=weight, what=what, synchronized=True)
            if weights:
                self.note_distance(weights, own, what)
            replica.publish_parameters()
            if self._buffer_mean is None:
                self._buffer_mean = BufferMean(self._comm)
            try:
                self._buffer_mean.average(buffers, what)
                yield
            finally:
                replica.load_buffer_state(own_buffers)

    def note_distance(
        self, means: Sequence[torch.Tensor], own: Sequence[torch.Tensor], what: str
    ) -> None:
        """Record the RMS distance of the workers' weights from their mean, relative to its norm."""
        squared_distance = sum(
            float((x - m).square().sum()) for x, m in zip(own, means, strict=True)
        )
        squared_norm = sum(float(m.square().sum()) for m in means)
        (total,) = self._comm.allreduce_scalars([squared_distance / self._comm.size], what)
        if squared_norm > 0:
            self._recorder.note("consensus_distance", math.sqrt(total / squared_norm))
