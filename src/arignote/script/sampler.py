"""The batch sampler behind `replica.shard`, which splits worker 0's batches across workers."""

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
from arignote.config.shares import counts_like, own_slice
from arignote.script.same_data import check_indices
from arignote.session.batches import BatchInfo, batch_info
from arignote.session.process import at_line
from arignote.session.samplers import warning_of_order
from arignote.session.shares import Division, Epoch

_CHUNK = 4096
"""Worker 0 broadcasts this many batches per worker at a time, since a sampler may be infinite."""


class ShardedBatchSampler:
    """A batch sampler that yields this worker's share of the batches drawn by worker 0.

    With n workers, worker i takes batch k n + i in step k, or the next free batch with a `counter`.

    Args:
        sampler: yields batches (lists of indices), or single indices if each item is a batch.
        counter: hands out batches on demand (asynchronous rules); None: one per worker and step.
        generators: the random generators that the sampler and its loader use.
        is_persistent: whether the loader keeps its processes from one epoch to the next.
        name: distinguishes this loader's collective calls from those of other loaders.
        length: the dataset's length, to check that the sampler does not shard by rank. 0 skips
            this.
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
        self._sampler = sampler
        self.comm = comm
        self.counter = counter
        self.drop_last = drop_last
        self._generators = generators
        self._is_persistent = is_persistent
        self._name = name
        self._length = length
        self.ahead: list[BatchInfo] = []
        """The sizes and weights of the batches that the loader has prefetched, but not returned."""
        self.has_begun = False
        """Whether the loader has ever drawn from this sampler."""
        self._taken = 0
        """The number of batches that all workers together have taken in this epoch."""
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
        """The indices of this epoch's first batch, used to verify the order after a resume."""
        self.epoch: Epoch | None = None
        self.division: Division | None = None
        """With `--shares`, the loader sets `epoch` and `division` before each epoch."""

    def __len__(self) -> int:
        batches = len(self._sampler)
        if self.drop_last:
            return batches // self.comm.size
        return -(-batches // self.comm.size)

    def begin_epoch(self) -> None:
        """Save the RNG state when resuming, before `iter(loader)` consumes a random number."""
        if self._resume is not None:
            self._before_iter = self._random_states()

    def _random_states(self) -> dict[str, Any]:
        return {"global": random_state(), "own": [one.get_state() for one in self._generators]}

    def _load_random_states(self, states: dict[str, Any]) -> None:
        load_random_state(states["global"])
        self._load_generators(states["own"])

    def _load_generators(self, states: list[torch.Tensor] | torch.Tensor | None) -> None:
        # Format 2 has only the state of the sampler's generator, or None.
        if isinstance(states, torch.Tensor):
            states = [states]
        for generator, state in zip(self._generators, states or [], strict=False):
            generator.set_state(state)

    def next_batch(self) -> BatchInfo:
        """Advance the position and return the size and weight of the batch just loaded."""
        self._taken += self.comm.size
        return self.ahead.pop(0)

    def end_epoch(self) -> None:
        """Reset the position, so that the next iteration starts a new epoch."""
        self._taken = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the epoch and the RNG states that determined the epoch's order."""
        if self._resume is not None and self._resume["batches"]:
            # No iteration has begun since this position was loaded.
            return self._resume
        taken = self._taken
        if taken and self.counter is not None:
            # Each worker takes batches at its own pace, so only the counter knows their number.
            begun, before = self._epoch
            taken = before + self.counter.read()[0] - begun
        if taken:
            return {"batches": taken, "random": self._drawn_from, "first": self._first_batch}
        own = self._random_states()["own"]
        has_begun = self.has_begun or self._resume is not None
        return {"batches": 0, "random": None, "own": own, "has_begun": has_begun}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Make the next iteration resume from the position saved in `state`."""
        self._load_generators(state.get("own"))
        has_processes = self._is_persistent and state.get("has_begun")
        self._resume = None
        if state["batches"] or has_processes:
            self._resume = state

    def __iter__(self) -> Iterator[Any]:
        self.has_begun = True
        resume = self._resume
        self._resume = None
        if resume is not None and not resume["batches"]:
            # With persistent workers, a DataLoader draws their seed only in its first epoch.
            self._load_random_states(self._before_iter)
            resume = None
        skipped = 0
        if resume is not None:
            # Draw the order of the interrupted epoch again, and skip the batches that were taken.
            self._load_random_states(resume["random"])
            skipped = int(resume["batches"])
        self._drawn_from = self._random_states()
        self._taken = skipped
        self._epoch = self._first, skipped
        self.ahead.clear()
        # All workers draw, so that their random states stay equal; worker 0's order is used.
        drawn = iter(self._sampler)
        length = _CHUNK * self.comm.size
        what = at_line("the next epoch")
        for number in count():
            # Copy each batch, because some samplers reuse the same list object.
            mine = [copy.copy(batch) for batch in islice(drawn, length)]
            chunk = broadcast_over(self.comm, mine, 0, what, self._name)
            if self._length and self.comm.size > 1:
                check_indices(_indices(mine), _indices(chunk), self._length, self.comm)
                self._length = 0  # The sampler is checked only once.
            if number == 0:
                self._first_batch = sorted(_indices(chunk[:1]))
                self._note_full_step(chunk[: self.comm.size])
            if number == 0 and resume is not None:
                # Now that the order is reproduced, restore the checkpoint's RNG state.
                load_random_state(self._before_iter["global"])
                self._check_order(resume)
            rest = chunk[skipped:]
            skipped = max(0, skipped - length)
            if self.counter is None:
                yield from self._in_step(rest)
            else:
                yield from self._on_demand(rest)
            if len(chunk) < length:
                return

    def _check_order(self, resume: dict[str, Any]) -> None:
        if self.comm.rank == 0 and resume.get("first", self._first_batch) != self._first_batch:
            logger.warning(
                f"the sampler of {self._name} produced a different order after resuming, so this "
                "epoch will repeat some samples and skip others. Seed the sampler with the epoch "
                "number. Alternatively, have it use a global random number generator, or a "
                "torch.Generator stored in its `generator` attribute."
            )

    def _note_full_step(self, group: list[Any]) -> None:
        if self.epoch is None or self.division is None or not group:
            return
        self.epoch.full = (1,) * self.comm.size
        if self.epoch.is_divided:
            self.division.divide(self.epoch, sum(map(len, group)))
            if warning := warning_of_order(self._sampler):
                self.division.say(warning)

    def _by_shares(self, group: list[Any]) -> list[Any]:
        """Redistribute one step's samples unevenly across the workers if `--shares` is set."""
        if self.epoch is None or not self.epoch.is_divided:
            return group
        indices = [index for batch in group for index in batch]
        if len(indices) < self.comm.size:
            return group
        counts = counts_like(self.epoch.full, len(indices))
        return [indices[own_slice(counts, rank)] for rank in range(self.comm.size)]

    def _in_step(self, chunk: list[Any]) -> Iterator[Any]:
        workers = self.comm.size
        rank = self.comm.rank
        for start in range(0, len(chunk), workers):
            group = chunk[start : start + workers]
            if len(group) < workers and self.drop_last:
                return
            group = self._by_shares(group)
            missing = workers - len(group)
            counts = [_length(batch) for batch in group] + [0] * missing
            self.ahead.append(batch_info(counts, rank))
            if rank < len(group):
                yield group[rank]
            else:
                # This worker repeats a batch with weight 0, so that all make the same steps.
                yield group[0]

    def _on_demand(self, chunk: list[Any]) -> Iterator[Any]:
        assert self.counter is not None
        first = self._first
        end = first + len(chunk)
        # Advance this now, because the loop may leave the epoch early.
        self._first = end
        while (number := self.counter.take(end, first)) is not None:
            batch = chunk[number - first]
            self.ahead.append(BatchInfo(_length(batch)))
            yield batch


def _length(batch: Any) -> int:
    is_single = isinstance(batch, str | bytes | Mapping) or getattr(batch, "ndim", 1) == 0
    if isinstance(batch, Sized) and not is_single:
        return len(batch)
    return 1


def _indices(chunk: list[Any]) -> set[int]:
    """Return the integer indices in `chunk`."""
    found = set()
    for batch in chunk:
        if hasattr(batch, "tolist"):
            batch = batch.tolist()
        if not isinstance(batch, Iterable):
            batch = [batch]
        for index in batch:
            if isinstance(index, torch.Tensor):
                index = index.tolist()
            if isinstance(index, int | Integral):
                found.add(int(index))
    return found
