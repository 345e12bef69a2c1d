"""This worker's part of the batches that worker 0's sampler draws."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from itertools import count, islice
from numbers import Integral
from typing import Any

import torch

from arignote.base.log import logger
from arignote.base.seeds import load_random_state, random_state
from arignote.comm.base import Communicator
from arignote.comm.counter import BatchCounter
from arignote.comm.objects import broadcast_over
from arignote.script.same_data import check_indices
from arignote.session.batches import BatchInfo, batch_info
from arignote.session.process import at_line

_CHUNK = 4096
"""Batches per worker that worker 0 broadcasts at a time, since a sampler may be infinite."""


class ShardedBatchSampler:
    """Worker i takes batch k n + i in step k, or the next free batch if there is a counter.

    Args:
        sampler: yields batches (lists of indices), or single indices if each item is a batch.
        counter: hands out batches on demand (asynchronous rules); None: one per worker and step.
        generators: those that the sampler and its loader have of their own.
        is_persistent: whether the loader keeps its processes from one epoch to the next.
        name: tells the collective calls of two loaders apart.
        length: that of the data set, to check that the sampler is not divided by rank; 0: no check.
    """

    def __init__(
        self,
        sampler: Any,
        comm: Communicator,
        counter: BatchCounter | None,
        *,
        drop_last: bool,
        generators: Sequence[torch.Generator] = (),
        is_persistent: bool = False,
        name: str = "loader",
        length: int = 0,
    ) -> None:
        self._sampler, self.comm, self.counter = sampler, comm, counter
        self.drop_last, self._generators, self._is_persistent = drop_last, generators, is_persistent
        self._name, self._length = name, length
        self.ahead: list[BatchInfo] = []
        """Infos of the batches that the loader has prefetched but not yet returned."""
        self.has_begun = False
        """Whether the loader has ever drawn from this sampler."""
        self._taken = 0
        """Batches that all workers together have taken in this epoch."""
        self._drawn_from: dict[str, Any] = {}
        """The random states from which this epoch's order was drawn."""
        self._first = 0
        """The counter's value at the first batch of the next chunk."""
        self._epoch = (0, 0)
        """The counter's value when this epoch began, and batches taken before a resume."""
        self._resume: dict[str, Any] | None = None
        self._before_iter: dict[str, Any] = {}
        """After a resume, the random states before `iter(loader)` drew from them."""
        self._first_batch: list[int] = []
        """The indices of this epoch's first batch, by which a resume checks the order."""

    def __len__(self) -> int:
        batches, workers = len(self._sampler), self.comm.size
        return batches // workers if self.drop_last else -(-batches // workers)

    def begin_epoch(self) -> None:
        """Call before `iter(loader)`, which draws a random number of its own."""
        if self._resume is not None:
            self._before_iter = self._random_states()

    def _random_states(self) -> dict[str, Any]:
        return {"global": random_state(), "own": [one.get_state() for one in self._generators]}

    def _load_random_states(self, states: dict[str, Any]) -> None:
        load_random_state(states["global"])
        self._load_generators(states["own"])

    def _load_generators(self, states: list[torch.Tensor] | torch.Tensor | None) -> None:
        # Format 2 has only the state of the sampler's generator, or None.
        listed = [states] if isinstance(states, torch.Tensor) else states or []
        for generator, state in zip(self._generators, listed, strict=False):
            generator.set_state(state)

    def next_batch(self) -> BatchInfo:
        """Call for every batch that the loader returns."""
        self._taken += self.comm.size
        return self.ahead.pop(0)

    def end_epoch(self) -> None:
        """Forget the position: the next iteration draws a new order."""
        self._taken = 0

    def state_dict(self) -> dict[str, Any]:
        """The position in the epoch, and the random states from which its order was drawn."""
        if self._resume is not None and self._resume["batches"]:
            return self._resume
        taken = self._taken
        if taken and self.counter is not None:
            begun, before = self._epoch
            taken = before + self.counter.read()[0] - begun
        if taken:
            return {"batches": taken, "random": self._drawn_from, "first": self._first_batch}
        own, has_begun = self._random_states()["own"], self.has_begun or self._resume is not None
        return {"batches": 0, "random": None, "own": own, "has_begun": has_begun}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Start the next iteration at that position."""
        self._load_generators(state.get("own"))
        has_processes = self._is_persistent and state.get("has_begun")
        self._resume = state if state["batches"] or has_processes else None

    def __iter__(self) -> Iterator[Any]:
        self.has_begun = True
        resume, self._resume = self._resume, None
        if resume is not None and not resume["batches"]:
            # A loader that keeps its processes draws their seed only in its first epoch.
            self._load_random_states(self._before_iter)
            resume = None
        if resume is not None:
            self._load_random_states(resume["random"])
        self._drawn_from = self._random_states()
        self._taken = skipped = 0 if resume is None else int(resume["batches"])
        self._epoch = self._first, skipped
        self.ahead.clear()
        # All workers draw, so that their random states stay equal; worker 0's order is used.
        drawn = iter(self._sampler)
        length, what = _CHUNK * self.comm.size, at_line("the next epoch")
        for number in count():
            # Some samplers yield the same list again and again.
            mine = [copy.copy(batch) for batch in islice(drawn, length)]
            chunk = broadcast_over(self.comm, mine, 0, what, self._name)
            if self._length and self.comm.size > 1:
                check_indices(_indices(mine), _indices(chunk), self._length, self.comm)
                self._length = 0
            if number == 0:
                self._first_batch = sorted(_indices(chunk[:1]))
            if number == 0 and resume is not None:
                load_random_state(self._before_iter["global"])
                self._check_order(resume)
            rest = chunk[skipped:]
            skipped = max(0, skipped - length)
            yield from self._in_step(rest) if self.counter is None else self._on_demand(rest)
            if len(chunk) < length:
                return

    def _check_order(self, resume: dict[str, Any]) -> None:
        if self.comm.rank == 0 and resume.get("first", self._first_batch) != self._first_batch:
            logger.warning(
                f"the sampler of {self._name} draws another order than before the resume, so this "
                "epoch repeats some samples and skips others: seed it by the epoch, or let it draw "
                "from a global generator or a torch.Generator in its attribute `generator`"
            )

    def _in_step(self, chunk: list[Any]) -> Iterator[Any]:
        workers, rank = self.comm.size, self.comm.rank
        for start in range(0, len(chunk), workers):
            group = chunk[start : start + workers]
            missing = workers - len(group)
            if missing and self.drop_last:
                return
            self.ahead.append(batch_info([*map(_length, group), *[0] * missing], rank))
            yield group[rank] if rank < len(group) else group[0]

    def _on_demand(self, chunk: list[Any]) -> Iterator[Any]:
        assert self.counter is not None
        # Advanced now, because the loop may leave this epoch early.
        first = self._first
        end = self._first = first + len(chunk)
        while (number := self.counter.take(end, first)) is not None:
            batch = chunk[number - first]
            self.ahead.append(BatchInfo(_length(batch)))
            yield batch


def _length(batch: Any) -> int:
    is_single = isinstance(batch, str | bytes | Mapping) or getattr(batch, "ndim", 1) == 0
    return len(batch) if isinstance(batch, Sized) and not is_single else 1


def _indices(chunk: list[Any]) -> set[int]:
    """Return the integer indices in `chunk`."""
    batches = (batch.tolist() if hasattr(batch, "tolist") else batch for batch in chunk)
    flat = (one for batch in batches for one in (batch if isinstance(batch, Iterable) else [batch]))
    plain = (one.tolist() if isinstance(one, torch.Tensor) else one for one in flat)
    return {int(one) for one in plain if isinstance(one, int | Integral)}
