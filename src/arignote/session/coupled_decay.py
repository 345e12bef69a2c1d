"""Detect coupled weight decay that makes one worker erase the weights that another worker learns.

Adam, RMSprop and similar optimizers add the decay to the gradient and normalize the sum. If a
worker's data produces no gradient for a weight, the optimizer therefore takes full-size steps
toward 0. This is harmless if no worker has a gradient for that weight, or if every worker
occasionally has one.

Each worker tracks the same sample of weights during its first steps. When the step count is a power
of two, it asynchronously tells worker 0 which of these weights it *learns* (they receive gradients)
and which it *erases* (the decay alone shrinks them quickly).
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.optim import SGD, Optimizer

from arignote.base.accelerator import Reading
from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic
from arignote.replica.module_replica import ModuleReplica
from arignote.replica.optimizers import wrapped_optimizers
from arignote.replica.probe import Probe, strided_sample, values_of
from arignote.replica.views import all_optimized, local, local_parts
from arignote.rules.trickle.weight_decay import is_decoupled

# These thresholds are heuristics. `test_coupled_decay.py` has the cases that they must distinguish.
_ELEMENTS = 15_000
"""The sample size. At two bits each, a message is under 4 kB, which any MPI sends eagerly."""
_REPORT_STEPS = (16, 32, 64, 128, 256, 512, 1024)
_LEARNING_STEPS = 12
"""A worker learns an element if the element had a gradient in at least this many steps.

If two workers draw from the same data, the chance that one gets all twelve gradients is 2**-11.
"""
_AMPLIFIED = 30
"""An erased element shrinks this many times faster than under AdamW. A momentum of 0.9 gives 10."""
_LEAST_LOSS = 0.01
"""The fraction of its magnitude that an erased element must lose; a decay below eps takes less."""
_LEAST_SHARE = 0.02
"""The fraction of a tensor's learned elements that must be erased; see `test_coupled_decay.py`."""
_LEAST_ELEMENTS = 4
_MOST_OPTIMIZERS = 16
"""Limits the cache size in case a script keeps changing which parameters it trains."""


class _Decayed(NamedTuple):
    """The parameters to which an optimizer applies coupled weight decay."""

    key: int
    """A checksum of their names and shapes, which is equal on all workers."""
    parameters: list[Tensor]
    numbers: list[int]
    """For each parameter, the index of its group among the groups with coupled decay."""
    probe: Probe


_Groups = Sequence[Mapping[str, Any]]


class DecayCheck:
    """Warns if coupled weight decay (added to the gradient) erases what other workers learn."""

    def __init__(self, replica: ModuleReplica, comm: Communicator) -> None:
        self._replica = replica
        self._comm = comm
        self._names = {id(p): name for name, p in replica.module.named_parameters()}
        self._tallies: dict[int, _Tally] = {}
        """The statistics of each set of decayed parameters, keyed by `_Decayed.key`."""
        self._decayed: dict[tuple[int, ...], tuple[object, _Decayed | None]] = {}
        """A cache keyed by parameter ids. Each entry keeps its parameters alive."""
        self._updating: dict[int, tuple[_Decayed, _Groups]] = {}
        """The decayed parameters and groups of each optimizer that is mid-step, keyed by its id."""
        self._flags: defaultdict[tuple[int, int], NDArray[np.uint8]] = defaultdict(
            lambda: np.zeros((2, _ELEMENTS), np.uint8)
        )
        """The learned and erased flags, ORed over workers, for each (key, step count)."""
        self._notes = Notes(comm, Topic.DECAY)
        self._has_warned = False

    def before_update(self, optimizer: Optimizer) -> None:
        """Sample the weights that `optimizer` is about to update."""
        groups = self._groups_of(optimizer)
        if not groups:
            return
        trained = [[one for one in group["params"] if one.requires_grad] for group in groups]
        ids = (*map(len, trained), *map(id, chain(*trained)))
        if ids not in self._decayed:
            # Release old views: the script may stop training those parameters or move them.
            for _, earlier in self._decayed.values():
                if earlier is not None:
                    earlier.probe.drop_views()
            if len(self._decayed) >= _MOST_OPTIMIZERS:
                self._decayed.clear()
            self._decayed[ids] = trained, self._plan(type(optimizer).__name__, trained)
        decayed = self._decayed[ids][1]
        if decayed is not None and self._tallies[decayed.key].steps < _REPORT_STEPS[-1]:
            self._tallies[decayed.key].before_update(decayed)
            self._updating[id(optimizer)] = decayed, groups

    def _groups_of(self, optimizer: Optimizer) -> _Groups:
        """Return the parameter groups whose weight decay may be added to the gradient."""
        groups = []
        for inner in wrapped_optimizers(optimizer):
            is_seen_itself = inner is not optimizer and inner in self._replica.optimizers
            if is_seen_itself or isinstance(inner, SGD):
                continue
            for group in inner.param_groups:
                has_decay = group.get("weight_decay") and group.get("lr") is not None
                if has_decay and not is_decoupled(inner, group):
                    groups.append(group)
        return groups

    def _plan(self, optimizer_name: str, trained: Sequence[Sequence[Tensor]]) -> _Decayed | None:
        found = [(local(p), number) for number, group in enumerate(trained) for p in group]
        found = [(p, n) for p, n in found if p.is_floating_point() and p.numel()][: _ELEMENTS // 2]
        if not found:
            return None
        parameters = [parameter for parameter, _ in found]
        names = [self._names.get(id(parameter), "a parameter") for parameter in parameters]
        sizes = [parameter.numel() for parameter in parameters]
        key = zlib.crc32(repr((names, sizes)).encode())
        if key not in self._tallies:
            self._tallies[key] = _Tally(optimizer_name, names, sizes)
        probe = Probe(parameters, self._tallies[key].pick, keeps_views=True)
        return _Decayed(key, parameters, [number for _, number in found], probe)

    def after_update(self, optimizer: Optimizer) -> str:
        """Record the update and return a warning (at most once, on worker 0) or an empty string."""
        warning = ""
        if id(optimizer) in self._updating:
            decayed, groups = self._updating.pop(id(optimizer))
            key = decayed.key
            tally = self._tallies[key]
            tally.after_update(decayed, groups)
            if tally.steps == _REPORT_STEPS[-1]:
                decayed.probe.drop_views()
            if tally.steps in _REPORT_STEPS:
                bits = np.packbits(tally.flags()).tobytes()
                if self._comm.rank > 0:
                    self._notes.send([0], [key, tally.steps], bits)
                else:
                    warning = self._read(bits, key, tally.steps)
        if self._tallies and self._comm.rank == 0:
            for _, note in self._notes.arrived("the check of the weight decay"):
                warning += self._read(note.data, *note.value)
        return warning

    def _read(self, bits: bytes | bytearray, key: int, steps: int) -> str:
        # A late message may refer to an earlier model.
        if self._has_warned or key not in self._tallies:
            return ""
        self._flags[key, steps] |= np.unpackbits(np.frombuffer(bits, np.uint8)).reshape(2, -1)
        warning = self._tallies[key].warning(self._flags[key, steps])
        self._has_warned = bool(warning)
        return warning


class _Tally:
    """Statistics on how one optimizer's steps have changed a sample of its weights."""

    def __init__(self, optimizer_name: str, names: Sequence[str], sizes: Sequence[int]) -> None:
        self._optimizer_name = optimizer_name
        self._names = names
        self._strides = _strides_for(sizes)
        self._lengths = np.array([-(-size // self._strides[size]) for size in sizes])
        self.steps = 0
        """The number of counted steps. Counting lags by one step to avoid a GPU synchronization."""
        self._uncounted: tuple[list[Reading], list[list[float]]] | None = None
        elements = self._lengths.sum()
        self._with_gradient = np.zeros(elements, int)
        """For each element, the number of steps in which its gradient outweighed its decay."""
        self._lost = np.zeros(elements)
        self._lost_if_decoupled = np.zeros(elements)
        self._largest = np.zeros(elements)

    def pick(self, tensor: Tensor) -> Tensor:
        return strided_sample(tensor, self._strides[tensor.numel()])

    def before_update(self, decayed: _Decayed) -> None:
        self._before = decayed.probe.read()

    def after_update(self, decayed: _Decayed, groups: _Groups) -> None:
        if self._uncounted is not None:
            self._count(*self._uncounted)
        # A rate may be a tensor on a GPU, so it is read only once.
        rates = [[float(group["lr"]), float(group["weight_decay"])] for group in groups]
        # With a closure, the gradients did not exist before the update.
        readings = [self._before, decayed.probe.read(), self._gradients(decayed.parameters)]
        self._uncounted = readings, [rates[number] for number in decayed.numbers]

    def _gradients(self, parameters: Sequence[Tensor]) -> Reading:
        """Sample the gradients, which are new tensors in every step."""
        gradients = local_parts([one.grad for one in all_optimized(parameters)])
        parts = []
        for parameter, gradient, length in zip(parameters, gradients, self._lengths, strict=True):
            if gradient is None or not gradient.numel():
                parts.append(parameter.new_zeros(length))
            elif gradient.layout == torch.strided and gradient.is_contiguous():
                parts.append(gradient.detach().view(-1)[:: self._strides[gradient.numel()]])
            else:
                parts.append(self.pick(gradient.to_dense()))
        return Reading(torch.cat([part.to(parts[0].device) for part in parts]))

    def _count(self, readings: list[Reading], rates: list[list[float]]) -> None:
        size, size_after, gradient = (np.abs(values_of(reading)) for reading in readings)
        rate, decay = np.array(rates).repeat(self._lengths, axis=0).T
        self.steps += 1
        # Some optimizers leave the decay in `.grad`, so the limit must be higher than that.
        self._with_gradient += gradient > 2 * decay * size
        self._lost += size - size_after
        self._lost_if_decoupled += rate * decay * size
        self._largest = np.maximum(self._largest, size)

    def flags(self) -> NDArray[np.bool_]:
        """Flag the sampled weights that this worker learns, and those that its decay erases."""
        limit = np.maximum(_AMPLIFIED * self._lost_if_decoupled, _LEAST_LOSS * self._largest)
        flags = np.zeros((2, _ELEMENTS), bool)
        flags[0, : len(limit)] = self._with_gradient >= _LEARNING_STEPS
        flags[1, : len(limit)] = (self._with_gradient == 0) & (self._lost > limit)
        return flags

    def warning(self, flags: NDArray[np.uint8]) -> str:
        """Return a warning if the combined `flags` show workers erasing each other's progress."""
        parts = np.split(flags, self._lengths.cumsum()[:-1], axis=1)
        for name, (learned, erased) in zip(self._names, parts, strict=True):
            if (learned & erased).sum() >= max(_LEAST_ELEMENTS, _LEAST_SHARE * learned.sum()):
                return (
                    f"the weight_decay of {self._optimizer_name} makes one worker erase what "
                    f"another worker learns in {name}. When a worker's data produces no gradient "
                    "for a weight, the optimizer turns the decay into a full-size step toward "
                    "zero. Use AdamW, set weight_decay=0, or use the rule bsp."
                )
        return ""


def _strides_for(sizes: Sequence[int]) -> dict[int, int]:
    """Return a sampling stride for each tensor size.

    Half of the sample is divided equally among the tensors, and the other half by size.
    """
    half = _ELEMENTS // 2
    total = sum(sizes)
    strides = {}
    for size in sizes:
        stride = math.ceil(size / (half // len(sizes) + half * size // total))
        # If the stride and the size had a common divisor, the sample could miss whole columns.
        while math.gcd(stride, size) > 1:
            stride += 1
        strides[size] = stride
    return strides
