"""Run K logical (virtual) workers on up to K processes, with results that depend only on K.

Each logical worker has its own samples, RNG state and buffers. A process runs the logical workers
that it holds one after another, and each such run is called a turn. Results are combined in an
order that depends only on K: by `exchange/tree.py` for gradients, and by `gather` for everything
else. So the number of processes, and how logical workers are assigned to them, affect only speed.

Between turns, the RNG state is identical on all processes, so an optimizer or a callback that draws
random numbers behaves the same everywhere.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate, pairwise
from statistics import median
from typing import Any, TypeVar

import numpy as np
import torch

from arignote.base.checksums import checksum_of
from arignote.base.seeds import load_random_state, random_state, seed_worker
from arignote.comm.objects import allgather_over
from arignote.data.sharding import worker_slice
from arignote.exchange.tree import TreeSum
from arignote.replica.base import Replica
from arignote.replica.buffers import empty_buffers
from arignote.replica.torch_replica import BaseModuleReplica
from arignote.rules.base import Rule, StepInput

T = TypeVar("T")
Buffers = Mapping[str, torch.Tensor]

_MEASURED_STEPS = 5
_LEAST_GAIN = 0.1
"""Logical workers only move if that shortens a step by this fraction, to ignore timing noise."""


def balanced(count: int, seconds: Sequence[float]) -> list[int]:
    """Distribute `count` logical workers over processes, given each process's time per worker.

    >>> balanced(6, [1.0, 2.0])
    [4, 2]
    """
    counts = [1] * len(seconds)
    for _ in range(count - len(seconds)):
        # The next logical worker goes to the process that would finish it first.
        finish = [(held + 1) * each for held, each in zip(counts, seconds, strict=True)]
        counts[finish.index(min(finish))] += 1
    return counts


class LogicalWorkers:
    """Runs this process's share of the logical (virtual) workers, and manages their state."""

    def __init__(self, count: int, rule: Rule, seed: int) -> None:
        self.count = count
        self._comm = rule.comm
        self._recorder = rule.recorder
        self._seed = seed
        self._tree = rule.exchange.tree = TreeSum(rule.exchange.route, count)
        self._states: dict[int, dict[str, Any]] = {}
        """The `random` state and the `buffers` of each logical worker that this process holds."""
        self._in_model: int | None = None
        """The logical worker whose buffers are in the model, and are newer than its state."""
        self._agreed: Buffers | None = None
        """Inside `consensus`, the averaged buffers that every logical worker starts from."""
        self._results: list[list[float]] = []
        """The samples, loss, error and seconds of each held logical worker in this step."""
        self._seconds: deque[list[float]] = deque(maxlen=_MEASURED_STEPS)
        """For each of the last steps, how long a turn took on each process."""

    @property
    def held(self) -> range:
        """The logical workers that this process runs in the next step."""
        return self._tree.shares[self._comm.rank]

    @property
    def counts(self) -> list[int]:
        """The number of logical workers assigned to each process."""
        return [len(share) for share in self._tree.shares]

    def start(self, replica: Replica) -> None:
        """Assign the logical workers to processes, and initialize their buffers and RNG states.

        All ranks must call this.
        """
        self._replica = replica
        size = self._comm.size
        assert isinstance(replica, BaseModuleReplica)
        self._empty_at_first = empty_buffers(replica.module)
        shares = [worker_slice(self.count, rank=rank, workers=size) for rank in range(size)]
        self._assign([share.stop - share.start for share in shares])
        buffers = self._buffers()
        for worker in self.held:
            seed_worker(self._seed, worker)
            self._states[worker] = {"random": random_state(), "buffers": dict(buffers)}
        # Between the turns, all processes share a seed that no logical worker has.
        seed_worker(self._seed, self.count)

    def follow(self, rule: Rule, replica: Replica) -> None:
        """Switch to a new, not yet started synchronization rule and a new replica of the module."""
        counts = self.counts
        self._replica = replica
        self._tree = rule.exchange.tree = TreeSum(rule.exchange.route, self.count)
        self._assign(counts)

    def _assign(self, counts: Sequence[int]) -> None:
        borders = accumulate(counts, initial=0)
        self._tree.assign([range(*pair) for pair in pairwise(borders)], self._replica.gradients)
        self._seconds.clear()

    def _buffers(self) -> dict[str, torch.Tensor]:
        return {name: buffer.clone() for name, buffer in self._replica.buffer_state().items()}

    def _load(self, buffers: Buffers) -> None:
        self._replica.load_buffer_state(buffers)
        for name, (owner, key) in self._empty_at_first.items():
            if name not in buffers:
                # Another logical worker may have created this buffer, but this one has not yet.
                setattr(owner, key, None)

    def _take_from_model(self) -> None:
        if self._in_model is not None:
            self._states[self._in_model]["buffers"] = self._buffers()
            self._in_model = None

    def in_turns(self, work: Callable[[int], T], *, undo: bool = False) -> list[T]:
        """Call `work` for each local logical worker, with its RNG state and buffers loaded.

        Args:
            undo: discard the changes that `work` makes to the RNG state and the buffers.
        """
        common = random_state()
        results = []
        for worker in self.held:
            state = self._states[worker]
            if self._in_model != worker or undo:
                self._take_from_model()
                self._load(self._agreed or state["buffers"])
                # The next turn can use the model's buffers only if they remain this worker's own.
                is_own = not undo and self._agreed is None
                self._in_model = worker if is_own else None
            load_random_state(state["random"])
            results.append(work(worker))
            if not undo:
                state["random"] = random_state()
        load_random_state(common)
        return results

    def gather(self, rows: Sequence[Sequence[float]], what: str) -> list[list[float]]:
        """All-gather one row of numbers per logical worker. All ranks must call this."""
        table = np.zeros((self.count, len(rows[0])))
        table[self.held.start : self.held.stop] = rows
        # The other processes add zeros, so this all-reduce gathers the exact values.
        sums = self._comm.allreduce_scalars(table.ravel().tolist(), what)
        found: list[list[float]] = sums.reshape(table.shape).tolist()
        return found

    def gather_objects(self, items: Sequence[T], what: str) -> list[T]:
        """All-gather one object per logical worker. All ranks must call this."""
        return [item for theirs in allgather_over(self._comm, list(items), what) for item in theirs]

    def compute(self, gradient: Callable[[int], StepInput], samples: int) -> StepInput:
        """Sum the gradients of the local logical workers, for a global batch of `samples`."""
        recorder = self._recorder
        # Each turn needs separate sums, so set aside the recorder's sums from earlier steps.
        earlier = recorder.take_train_sums()

        def turn(worker: int) -> list[float]:
            before = sum(recorder.seconds.values())
            weight = gradient(worker).samples * self.count / samples
            self._replica.collect_gradients()
            if weight != 1:
                for vector in self._replica.gradients:
                    vector.mul_(weight)
            self._tree.add(worker)
            recorder.end("calc")
            sums = recorder.take_train_sums()
            seconds = sum(recorder.seconds.values()) - before
            return [sums["samples"], sums["loss"], sums["error"], seconds]

        self._results = self.in_turns(turn)
        recorder.add_train_sums(earlier)
        own = sum(row[0] for row in self._results)
        loss = sum(row[1] for row in self._results)
        return StepInput(samples=own, loss=loss / own if own else 0.0)

    def end_step(self) -> float:
        """Return the step's mean loss, and move logical workers to faster processes if useful.

        All ranks must call this.
        """
        rows = self.gather(self._results, "the results of the logical workers")
        samples, losses, errors, seconds = zip(*rows, strict=True)
        sums = {"samples": sum(samples), "loss": sum(losses), "error": sum(errors)}
        if self._comm.rank == 0:
            # These are the sums of all processes, so only one of them may record them.
            self._recorder.add_train_sums(sums)
        if min(samples) == max(samples):
            # Timings are only comparable if all logical workers had the same batch size.
            self._seconds.append(
                [
                    math.fsum(seconds[worker] for worker in held) / len(held)
                    for held in self._tree.shares
                ]
            )
        if len(self._seconds) == _MEASURED_STEPS and 1 < self._comm.size < self.count:
            self._balance([median(each) for each in zip(*self._seconds, strict=True)])
        self._recorder.end("sync")
        return float(sums["loss"] / sums["samples"])

    def _balance(self, seconds: Sequence[float]) -> None:
        def step_seconds(counts: Sequence[int]) -> float:
            return max(count * each for count, each in zip(counts, seconds, strict=True))

        counts = balanced(self.count, seconds)
        if step_seconds(counts) < (1 - _LEAST_GAIN) * step_seconds(self.counts):
            self.move(counts)

    def move(self, counts: Sequence[int]) -> None:
        """Reassign logical workers so that process i runs `counts[i]` of them.

        All ranks must call this.
        """
        states = self.state_dict()
        self._assign(counts)
        leaving = {j: _on_host(state) for j, state in states.items() if j not in self.held}
        for theirs in allgather_over(self._comm, leaving, "the move of logical workers"):
            states |= theirs
        self._states = {worker: states[worker] for worker in self.held}

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Context manager that loads the mean of all logical workers' buffers into the model.

        Buffers that cannot be averaged are taken from logical worker 0. All ranks must call this.
        """
        what = "the buffers of the logical workers"
        replica = self._replica
        own = [state["buffers"] for state in self.state_dict().values()]
        # Checksums come first, so that only the buffers that differ are sent.
        checksums = [{name: checksum_of([b]) for name, b in each.items()} for each in own]
        first, *others = self.gather_objects(checksums, what)
        differing = [name for name in first if any(o.get(name) != first[name] for o in others)]
        chosen = [{name: each[name].cpu() for name in differing if name in each} for each in own]
        every = self.gather_objects(chosen, what)
        averaged = replica.named_buffers()
        agreed = dict(own[0])
        for name in differing:
            values = [each[name] for each in every if name in each]
            if name in averaged:
                agreed[name] = _mean(values)
            else:
                agreed[name] = values[0]
        self._load(agreed)
        self._agreed = agreed
        try:
            yield
        finally:
            self._agreed = None

    @contextmanager
    def changing_all(self) -> Iterator[None]:
        """Context manager that copies buffer changes made in the block to all logical workers.

        The block starts with the averaged buffers, as in `consensus`.
        """
        with self.consensus():
            before = {name: checksum_of([b]) for name, b in self._replica.buffer_state().items()}
            yield
            for name, buffer in self._buffers().items():
                if checksum_of([buffer]) != before.get(name):
                    for state in self._states.values():
                        state["buffers"][name] = buffer

    def state_dict(self) -> dict[int, dict[str, Any]]:
        """Return the state of each logical worker on this process, keyed by its index."""
        self._take_from_model()
        return dict(self._states)

    def load_state_dicts(self, states: Sequence[Mapping[int, dict[str, Any]]]) -> None:
        """Restore logical workers from this process's saved state, or from all processes' states.

        All ranks must call this.
        """
        found = {worker: state for each in states for worker, state in each.items()}
        counts = self._comm.allgather_object(len(found), "loading the logical workers")
        # If each process loaded only its own states, keep the saved assignment of logical workers.
        if sum(counts) == self.count:
            self._assign(counts)
        self._states = {worker: found[worker] for worker in self.held}
        self._in_model = None


def _on_host(state: Mapping[str, Any]) -> dict[str, Any]:
    return {**state, "buffers": {name: buffer.cpu() for name, buffer in state["buffers"].items()}}


def _mean(values: Sequence[torch.Tensor]) -> torch.Tensor:
    """Average tensors, keeping identical elements exact. If shapes differ, return the first."""
    first, *others = values
    if any(other.shape != first.shape for other in others):
        return first
    total = first.to(torch.promote_types(first.dtype, torch.float64), copy=True)
    is_equal = torch.ones_like(first, dtype=torch.bool)
    for other in others:
        total += other
        is_equal &= other == first
    return torch.where(is_equal, first, (total / len(values)).to(first.dtype))
