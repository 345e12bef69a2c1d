"""Warn if two workers train on the same batches, for example because a sampler uses LOCAL_RANK.

Each worker samples the inputs of its first forward passes and sends their checksums to worker 0 in
one message. The check never blocks on another worker or on a GPU. Inputs that hardly change are
ignored, because the targets may still differ.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cache
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from arignote.base import env_vars, internals, wording
from arignote.base.internals import reducer
from arignote.base.internals.ddp import can_replace_reducer
from arignote.comm.waiting import say
from arignote.session.record import of_process

if TYPE_CHECKING:
    from arignote.base.accelerator import Reading
    from arignote.comm.base import Communicator

PASSES = 8
_LEAST_DISTINCT = 3
"""The minimum number of distinct checksums. Even a constant input has two if a batch is smaller."""
_ELEMENTS = 4096
"""Elements sampled per tensor, enough that padding or a shared prompt cannot fill the sample."""
_MOST_DEPTH = 6
_is_over = False
_patches: list[internals.Holder] = []


def watch_wrappers() -> None:
    """Patch DDP so that the inputs of its forward passes are checked for duplicate batches."""
    if can_replace_reducer():
        _patches.append(reducer.patch_of_inputs(_before_wrapper).hold())


def _before_wrapper(ddp: Any, inputs: Any) -> None:
    if _is_over or not torch.distributed.is_initialized():
        return
    # The workers of different groups may share a batch on purpose, as in tensor parallelism.
    if ddp.process_group.size() == torch.distributed.get_world_size():
        before_forward(ddp.module, inputs)


def before_forward(module: torch.nn.Module, inputs: Any) -> None:
    """Check the inputs of a forward pass for batches that are duplicated across workers."""
    global _is_over
    trains = module.training and torch.is_grad_enabled()
    if trains and not _is_over and of_process.rank is not None:
        _is_over = (check := _check()) is None or check.note(inputs)
    while _is_over and _patches:
        _patches.pop().remove()


@cache
def _check() -> InputCheck | None:
    from arignote.session import children
    from arignote.session.process import process

    if children.is_helper() or process().groups.workers.size == 1:
        return None
    check = InputCheck(process().groups.workers)
    process().last_words.append(check.compare)
    return check


class InputCheck:
    """Compares the first training inputs of all workers to detect duplicate batches."""

    def __init__(self, workers: Communicator) -> None:
        from arignote.comm.notes import Notes, Topic

        self._workers = workers
        self._notes = Notes(workers, Topic.INPUTS)
        self._passes: list[list[Reading | str] | None] = []
        """The samples of each forward pass, or None if its inputs cannot be inspected."""
        self._checksums: dict[int, list[int]] = {}
        """The checksums by rank. The list is empty if a worker's inputs cannot be inspected."""
        self._has_ended = False

    def note(self, inputs: Any) -> bool:
        """Sample the inputs of a forward pass, and return whether this worker's check is done."""
        from arignote.base import accelerator

        leaves = list(_leaves(inputs, _MOST_DEPTH))
        devices = {leaf.device for leaf in leaves if isinstance(leaf, Tensor)}
        if any(map(accelerator.is_capturing, devices)):
            return False
        if len(self._passes) < PASSES:
            self._passes.append(_samples_of(leaves))
        self.compare()
        return self._has_ended

    def compare(self) -> None:
        """Send this worker's input checksums to worker 0, which compares all of them.

        This does nothing until enough forward passes have been sampled.
        """
        rank = self._workers.rank
        if self._has_ended or len(self._passes) < PASSES:
            return
        if rank not in self._checksums:
            samples = [sample for samples in self._passes for sample in samples or ()]
            if not all(isinstance(sample, str) or sample.is_ready() for sample in samples):
                return
            known = [samples for samples in self._passes if samples is not None]
            self._checksums[rank] = [*map(_checksum, known)] if len(known) == PASSES else []
            self._passes = [None] * PASSES
        if rank:
            self._notes.send([0], self._checksums[rank])
        else:
            for other, note in self._notes.arrived("the inputs of a worker"):
                self._checksums[other] = note.value
            if len(self._checksums) < self._workers.size:
                return
            self._warn()
        self._has_ended = True

    def _warn(self) -> None:
        pair = first_equal_pair([checksums for _, checksums in sorted(self._checksums.items())])
        if pair and not of_process.has_named_same_batches:
            peers = self._workers.peers
            names = [
                f"worker {rank} on {env_vars.host_of(rank, peers[rank].host)}" for rank in pair
            ]
            say(wording.same_batches(names[0], names[1], PASSES))


def first_equal_pair(checksums: Sequence[Sequence[int]]) -> tuple[int, int] | None:
    """Return the first two ranks with equal and sufficiently varied input checksums, or None."""
    for rank, own in enumerate(checksums):
        if len(set(own)) >= _LEAST_DISTINCT and (first := checksums.index(own)) != rank:
            return first, rank
    return None


def _leaves(value: Any, depth: int) -> Iterator[Any]:
    """Yield the leaves of a nested input, except scalars, which may just be step counters."""
    if isinstance(value, Tensor):
        is_plain = value.layout == torch.strided and not internals.is_wrapper(value)
        if not is_plain or value.is_nested or value.is_meta or value.is_quantized:
            yield object()
        elif value.numel() > 1:
            yield value
    elif isinstance(value, Mapping | list | tuple) and depth:
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _leaves(part, depth - 1)
    elif is_dataclass(value) and hasattr(value, "__dict__"):
        yield from _leaves(vars(value), depth)
    elif not (value is None or isinstance(value, int | float)):
        yield value


def _samples_of(leaves: Sequence[Any]) -> list[Reading | str] | None:
    from arignote.base.accelerator import Reading
    from arignote.replica.probe import sample

    if not all(isinstance(leaf, Tensor | str) for leaf in leaves):
        return None
    # Torch has no kernels for some rare dtypes. A subclass would intercept our operations.
    with suppress(RuntimeError):
        return [
            leaf if isinstance(leaf, str) else Reading(sample(leaf.as_subclass(Tensor), _ELEMENTS))
            for leaf in leaves
        ]
    return None


def _checksum(samples: Sequence[Reading | str]) -> int:
    from arignote.base.checksums import checksum_of

    parts = [part if isinstance(part, str) else checksum_of([part.get()]) for part in samples]
    return zlib.crc32(ascii(parts).encode())
