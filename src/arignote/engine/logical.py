"""Logical workers: K workers whose number is part of the experiment, on any n <= K processes.

Each has its own samples, random state and buffers, and a process runs those that it holds in turns.
Whatever combines their results does so in an order that depends on K alone: `exchange/tree.py` for
gradients, and `gather` for everything else. So n, and who holds whom, only change the time.

Outside the turns, the random generators have one state that is equal on all processes. An optimizer
or a callback that draws from them therefore does the same everywhere.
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
"""Logical workers only move if that shortens a step by this share, so that noise moves none."""


def balanced(count: int, seconds: Sequence[float]) -> list[int]:
    """Return how many logical workers each process takes, if one takes it `seconds[rank]`.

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
    """The logical workers of a run, of which this process holds some."""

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
        """Within `consensus`, the buffers that every turn begins with."""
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
        """How many logical workers each process holds."""
        return [len(share) for share in self._tree.shares]

    def start(self, replica: Replica) -> None:
        """Give each logical worker the model's buffers and a plain worker's seed; collective."""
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
        """Go on with a new rule, which has yet to start on a new replica of the same module."""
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
        """Call `work` for each held logical worker, with its random state and its buffers.

        Args:
            undo: forget what `work` does to them.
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
        """Return a row of numbers for each logical worker, given those of the held; collective."""
        table = np.zeros((self.count, len(rows[0])))
        table[self.held.start : self.held.stop] = rows
        # The other processes add zeros, so this all-reduce gathers the exact values.
        sums = self._comm.allreduce_scalars(table.ravel().tolist(), what)
        found: list[list[float]] = sums.reshape(table.shape).tolist()
        return found

    def gather_objects(self, items: Sequence[T], what: str) -> list[T]:
        """Return an item for each logical worker, given those of the held; collective."""
        return [item for theirs in allgather_over(self._comm, list(items), what) for item in theirs]

    def compute(self, gradient: Callable[[int], StepInput], samples: int) -> StepInput:
        """Add up the gradients of the held logical workers, in a step of `samples` in all."""
        recorder = self._recorder
        # Each turn needs its own sums, so those of earlier steps are set aside meanwhile.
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
        """Return the mean loss of the step, and let faster processes take more; collective."""
        rows = self.gather(self._results, "the results of the logical workers")
        samples, losses, errors, seconds = zip(*rows, strict=True)
        sums = {"samples": sum(samples), "loss": sum(losses), "error": sum(errors)}
        if self._comm.rank == 0:
            # These are the sums of all processes, so only one of them may record them.
            self._recorder.add_train_sums(sums)
        if min(samples) == max(samples):
            # The times of the turns are only comparable if all have as many samples.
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
        """Let process i hold `counts[i]` logical workers from now on; collective."""
        states = self.state_dict()
        self._assign(counts)
        leaving = {j: _on_host(state) for j, state in states.items() if j not in self.held}
        for theirs in allgather_over(self._comm, leaving, "the move of logical workers"):
            states |= theirs
        self._states = {worker: states[worker] for worker in self.held}

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Within the block, the model has the mean of all logical workers' buffers; collective.

        Buffers that cannot be averaged are those of logical worker 0.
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
        """Like `consensus`, but all logical workers get the buffers that the block changes."""
        with self.consensus():
            before = {name: checksum_of([b]) for name, b in self._replica.buffer_state().items()}
            yield
            for name, buffer in self._buffers().items():
                if checksum_of([buffer]) != before.get(name):
                    for state in self._states.values():
                        state["buffers"][name] = buffer

    def state_dict(self) -> dict[int, dict[str, Any]]:
        """Return the states of the held logical workers, by their numbers."""
        self._take_from_model()
        return dict(self._states)

    def load_state_dicts(self, states: Sequence[Mapping[int, dict[str, Any]]]) -> None:
        """Continue from this process's `state_dict`, or those of all that saved; collective."""
        found = {worker: state for each in states for worker, state in each.items()}
        counts = self._comm.allgather_object(len(found), "loading the logical workers")
        # If each process has loaded only its own states, it goes on holding those logical workers.
        if sum(counts) == self.count:
            self._assign(counts)
        self._states = {worker: found[worker] for worker in self.held}
        self._in_model = None


def _on_host(state: Mapping[str, Any]) -> dict[str, Any]:
    return {**state, "buffers": {name: buffer.cpu() for name, buffer in state["buffers"].items()}}


def _mean(values: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return their mean, in which equal elements stay exact, or the first if the shapes differ."""
    first, *others = values
    if any(other.shape != first.shape for other in others):
        return first
    total = first.to(torch.promote_types(first.dtype, torch.float64), copy=True)
    is_equal = torch.ones_like(first, dtype=torch.bool)
    for other in others:
        total += other
        is_equal &= other == first
    return torch.where(is_equal, first, (total / len(values)).to(first.dtype))
