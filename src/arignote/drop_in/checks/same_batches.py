"""Warn if two workers train on the same batches, for example because a sampler uses LOCAL_RANK.

Each worker samples the inputs of its first forward passes and sends their checksums to worker 0 in
one message. The check never blocks on another worker or on a GPU. Inputs that hardly change are
ignored, because the targets may still differ.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from arignote.base import env_vars, internals, wording
from arignote.comm.waiting import say
from arignote.drop_in.checks import inputs
from arignote.session.record import of_process

if TYPE_CHECKING:
    from arignote.base.accelerator import Reading
    from arignote.comm.base import Communicator

PASSES = 8
_LEAST_DISTINCT = 3
"""The minimum number of distinct checksums. Even a constant input has two if a batch is smaller."""
_ELEMENTS = 4096
"""Elements sampled per tensor, enough that padding or a shared prompt cannot fill the sample."""
_listening: list[internals.Holder] = []


def watch_wrappers() -> None:
    """Check the inputs of the first DDP and FSDP forward passes for duplicate batches."""
    _listening.append(inputs.listen(_before_forward))


def _before_forward(module: torch.nn.Module, given: Any) -> None:
    if not module.training or of_process.rank is None:
        return
    if (check := _check()) is None or check.note(given):
        while _listening:
            _listening.pop().remove()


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

    def note(self, given: Any) -> bool:
        """Sample the inputs of a forward pass, and return whether this worker's check is done."""
        from arignote.base import accelerator

        leaves = list(inputs.leaves(given))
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
