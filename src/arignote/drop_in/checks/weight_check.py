"""Warn if weights that should be identical on all workers have diverged.

Under qsgd we check the trainable weights, and under `trickle` the frozen weights. In synchronizing
backward passes 1, 2, 4 and so on, each worker sends a sample of its weights to the first worker.
The check never blocks on another worker or on a GPU.

Weights may differ for part of each step: during backward with sharpness-aware minimization, and
right after the update if an optimizer shards its work. So a second sample is taken at the end of
the previous `optimizer.step()`, and weights count as different only if both samples differ.
"""

from __future__ import annotations

import weakref
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.base import accelerator, env_vars, internals, wording
from arignote.base.accelerator import Reading
from arignote.base.rule_names import rule_option
from arignote.base.step_numbers import step_number
from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic
from arignote.comm.waiting import say
from arignote.replica.base import real
from arignote.replica.probe import can_sample, sample
from arignote.session.process import process

Values = NDArray[np.float32]
_RARELY = 256
"""The largest interval, in backward passes, between two comparisons."""
_ELEMENTS = 2048
_OF_EACH = 2, 64
"""The minimum and maximum sample size per tensor. A whole sample has about `_ELEMENTS` elements."""
_ROUNDING = 1e-5
"""The relative tolerance. For trained weights, it is at least twice the dtype's precision."""
_OF_WAY = 0.1
"""Trained weights may also differ by this fraction of how far they have moved. Different GPU models
give different updates if an optimizer such as Muon uses bf16 matmuls. This is not measured."""


class Layout(NamedTuple):
    """The name, sample length and floating-point precision of each tensor in a weight sample."""

    names: list[str]
    lengths: list[int]
    precisions: list[float]


def differing(
    own: Values, theirs: Values, layout: Layout, first: Values | None = None
) -> list[str]:
    """Return the names of the tensors whose samples differ by more than rounding explains.

    Args:
        first: if the weights are trained, their first sample.
    """
    starts = np.cumsum([0, *layout.lengths[:-1]])

    def sizes(values: NDArray[np.float64]) -> NDArray[np.float64]:
        return np.sqrt(np.add.reduceat(np.square(values), starts) / layout.lengths)

    exact = own.astype(np.float64)
    allowed = _ROUNDING * sizes(exact)
    if first is not None:
        # The few elements of one tensor may have come back to their start by chance.
        way = np.maximum(sizes(exact - first), np.sqrt(np.mean(np.square(exact - first))))
        rounding = 2 * np.array(layout.precisions) * sizes(exact)
        allowed = np.maximum(allowed, rounding) + _OF_WAY * way
    return [layout.names[at] for at in np.flatnonzero(sizes(exact - theirs) > allowed)]


class _Taken(NamedTuple):
    """The weight samples taken in one backward pass and, if available, after the previous step."""

    passes: int
    step: int
    layout: Layout
    readings: list[Reading]


class Mail:
    """The message channel that all weight checks of this worker share."""

    def __init__(self, workers: Communicator) -> None:
        self.workers = workers
        self.notes = Notes(workers, Topic.WEIGHTS)
        self.checks: weakref.WeakSet[WeightCheck] = weakref.WeakSet()
        self.counts: Counter[tuple[int, ...]] = Counter()
        """The number of checks so far, for each group of workers."""
        self.arrived: dict[tuple[str, int], dict[int, tuple[int, Values]]] = defaultdict(dict)
        """Maps (check, backward pass) to each rank's layout checksum and weight samples."""

    def receive(self) -> None:
        """Store the weight samples that have arrived from other workers."""
        for rank, note in self.notes.arrived("a sample of a worker's weights"):
            key, passes, layout = note.value
            self.arrived[key, passes][rank] = layout, np.frombuffer(note.data, np.float32)

    def drop(self, key: str) -> None:
        """Discard the received samples of a check that has ended."""
        self.receive()
        for arrival in [arrival for arrival in self.arrived if arrival[0] == key]:
            del self.arrived[arrival]

    @internals.not_compiled
    def after_step(self, *_: object) -> None:
        """Notify all active weight checks that an optimizer has taken a step."""
        if not torch.compiler.is_compiling() and self.checks:
            for check in list(self.checks):
                check.after_step()

    def at_end(self) -> None:
        """Compare the weight samples that have arrived since the last backward pass."""
        for check in list(self.checks):
            check.compare()


@cache
def mail() -> Mail:
    """Return the process's `Mail`. The first call must be made outside of an optimizer step."""
    created = Mail(process().groups.workers)
    register_optimizer_step_post_hook(created.after_step)
    process().last_words.append(created.at_end)
    return created


@internals.not_compiled
class WeightCheck:
    """Checks that the given parameters of a module stay identical on the workers in `ranks`.

    All of these workers must build their checks in the same order, but none waits for another.

    Args:
        are_frozen: if true, only parameters that were equal in the first sample are checked.
    """

    def __init__(
        self,
        title: str,
        module: nn.Module,
        names: Collection[str],
        ranks: Sequence[int],
        mail: Mail,
        *,
        are_frozen: bool = False,
    ) -> None:
        self._title = title
        self._module = weakref.ref(module)
        self._names = set(names)
        self._ranks = ranks
        self._mail = mail
        self._are_frozen = are_frozen
        mail.counts[tuple(ranks)] += 1
        self._key = f"{list(ranks)} {mail.counts[tuple(ranks)]}"
        self._passes = 0
        self._next = 1
        self._steps = 0
        self._has_stepped = False
        self._after_step: tuple[Layout, Reading] | None = None
        self._taken: deque[_Taken] = deque()
        self._first: tuple[Layout, Values] | None = None
        self._always_apart: set[str] = set()
        self._equal_at = 0
        """The last step that started with equal weights."""
        self._is_over = False
        self._device = torch.device("cpu")
        if not are_frozen:
            mail.checks.add(self)

    def close(self) -> None:
        """Stop checking, and discard any pending samples."""
        self._is_over = True
        self._taken.clear()
        self._mail.checks.discard(self)

    def after_step(self) -> None:
        """Sample the weights after an optimizer step, if the next backward pass is checked."""
        self._has_stepped = True
        if self._passes + 1 == self._next and not internals.is_in_backward():
            self._after_step = self._read()

    def on_pass(self, *, may_speak: bool = True) -> None:
        """Count a synchronizing backward pass, and sample and compare the weights when due.

        With `may_speak=False`, the first worker postpones the comparison.
        """
        self._passes += 1
        if self._has_stepped:
            self._steps += 1
        self._has_stepped = False
        if self._passes == self._next:
            self._next += min(self._passes, _RARELY)
            self._take()
        if self._taken and (may_speak or self._mail.workers.rank != self._ranks[0]):
            self.compare()

    def _take(self) -> None:
        earlier, self._after_step = self._after_step, None
        if self._is_over:
            self._mail.drop(self._key)  # The other workers still send samples.
        if (now := self._read()) is not None:
            readings = [
                reading[1]
                for reading in (now, earlier)
                if reading is not None and reading[0] == now[0]
            ]
            step = self._steps + 1 if self._steps else self._passes
            self._taken.append(_Taken(self._passes, step, now[0], readings))

    def _read(self) -> tuple[Layout, Reading] | None:
        module = self._module()
        if module is None or self._is_over:
            return None
        # The script may have replaced a parameter, so look them up again.
        named = (
            (name, parameter)
            for name, parameter in module.named_parameters()
            if name in self._names
        )
        tensors = {name: real(parameter.data) for name, parameter in named if can_sample(parameter)}
        device = next((tensor.device for tensor in tensors.values()), None)
        if device is None or accelerator.is_capturing(device):
            self.close()
            return None
        each = min(max(_ELEMENTS // len(tensors), _OF_EACH[0]), _OF_EACH[1])
        parts = [sample(tensor, each).to(device, torch.float32) for tensor in tensors.values()]
        precisions = [
            torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
            for tensor in tensors.values()
        ]
        self._device = device
        return Layout([*tensors], [*map(len, parts)], precisions), Reading(torch.cat(parts))

    def compare(self) -> None:
        """Send finished weight samples to the first worker, which compares them with its own."""
        if not self._taken or accelerator.is_capturing(self._device):
            return
        is_first_worker = self._mail.workers.rank == self._ranks[0]
        if is_first_worker:
            self._mail.receive()
        while self._taken and all(map(Reading.is_ready, self._taken[0].readings)):
            taken = self._taken[0]
            key = self._key, taken.passes
            if is_first_worker and len(self._mail.arrived[key]) < len(self._ranks) - 1:
                return
            self._taken.popleft()
            own = np.stack(
                [reading.get().nan_to_num(0, 0, 0).numpy() for reading in taken.readings]
            )
            if is_first_worker:
                self._judge(taken, own, self._mail.arrived.pop(key))
            else:
                value = [*key, _checksum(taken.layout)]
                self._mail.notes.send(self._ranks[:1], value, own.tobytes())

    def _judge(self, taken: _Taken, own: Values, others: dict[int, tuple[int, Values]]) -> None:
        layout = taken.layout
        is_first = self._first is None or self._first[0] != layout
        if self._first is None or is_first:
            self._first = layout, own[0]
        first = None if self._are_frozen else self._first[1]
        is_equal = True
        for rank, (checksum, values) in sorted(others.items()):
            if checksum != _checksum(layout):
                continue
            pairs = zip(own, values.reshape(-1, own.shape[1]), strict=False)
            found = [differing(*pair, layout, first) for pair in pairs]
            if is_first and self._are_frozen:
                self._always_apart.update(found[0])
            names = [
                name for name in found[0] if name in found[-1] and name not in self._always_apart
            ]
            is_equal = is_equal and not names
            # The first pass has no second sample, so the next one must confirm it.
            if names and not is_first:
                self._warn(names, rank, taken)
                return
        if is_equal:
            self._equal_at = taken.step

    def _warn(self, names: list[str], rank: int, taken: _Taken) -> None:
        peers = self._mail.workers.peers
        first, other = (
            f"worker {worker} on {env_vars.host_of(worker, peers[worker].host)}"
            for worker in (self._ranks[0], rank)
        )
        facts = self._title, names, (first, other)
        if self._are_frozen:
            steps = step_number(self._equal_at), step_number(taken.step - 1)
            say(wording.frozen_weights_differ(*facts, steps, rule_option("qsgd")))
        else:
            say(wording.weights_differ(*facts, (self._equal_at, taken.step - 1)))
        self.close()


def _checksum(layout: Layout) -> int:
    return zlib.crc32(repr(layout[:2]).encode())
