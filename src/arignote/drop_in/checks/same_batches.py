"""Detect two workers that train on the same batches, as when a sampler uses LOCAL_RANK.

Each worker samples the inputs of its first forward passes and sends their checksums to worker 0 in
one message. The check never blocks on another worker or on a GPU. Inputs that hardly change are
ignored, because the targets may still differ.

Equal inputs may be intended, so they only cause a warning. But if the batches come from
`DistributedSampler`s that divide the data among all workers and have the same rank, some data is
certainly left out, and the run stops.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, TypedDict

import torch
from torch import Tensor
from torch.utils.data import DistributedSampler

from arignote.base import env_vars, internals, wording
from arignote.base.internals.loaders import patches_of_batches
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
_MOST_FIELDS = 32
_listening: list[internals.Holder] = []
_latest_batch: list[tuple[int, Any]] = []
"""The sampler's rank and the batch that a loader with a `DistributedSampler` has returned last."""


class Checksums(TypedDict):
    """The message of one worker. Each list of integers has one checksum per forward pass."""

    inputs: list[int]
    """Empty if the inputs cannot be inspected."""
    sampler_rank: int | None
    """The rank of the `DistributedSampler` behind all of these passes, if there is one."""
    fields: list[list[int]]
    """One list for each tensor or string in the batches of that sampler's loader."""


def watch_wrappers() -> None:
    """Check the inputs of the first forward passes for duplicate batches."""
    _listening.append(inputs.listen(_before_forward))
    _listening.extend(patch.hold() for patch in patches_of_batches(_after_batch))


def _after_batch(batch_sampler: Any, batch: Any) -> None:
    sampler = getattr(batch_sampler, "sampler", batch_sampler)
    if not (_listening and isinstance(sampler, DistributedSampler)):
        return
    # With fewer replicas, workers share batches on purpose, or each host has its own dataset.
    workers = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 0
    if getattr(sampler, "num_replicas", None) == workers and hasattr(sampler, "rank"):
        _latest_batch[:] = [(int(sampler.rank), batch)]


def _before_forward(module: torch.nn.Module, given: Any) -> None:
    if not module.training or of_process.rank is None:
        return
    if (check := _check()) is None or check.note(given, *_latest_batch):
        _latest_batch.clear()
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
        self._batches: list[tuple[int, list[Reading | str]]] = []
        """The sampler's rank and the samples of the loader's batch, for each pass that has one."""
        self._checksums: dict[int, Checksums] = {}
        self._has_ended = False

    def note(self, given: Any, batch: tuple[int, Any] | None = None) -> bool:
        """Sample the inputs of a forward pass, and return whether this worker's check is done.

        Args:
            batch: the rank of a `DistributedSampler`, and the latest batch of its loader.
        """
        from arignote.base import accelerator

        leaves = list(inputs.leaves(given))
        devices = {leaf.device for leaf in leaves if isinstance(leaf, Tensor)}
        if any(map(accelerator.is_capturing, devices)):
            return False
        if len(self._passes) < PASSES:
            self._passes.append(_samples_of(leaves))
            if batch is not None:
                fields = [one for one in inputs.leaves(batch[1]) if isinstance(one, Tensor | str)]
                self._batches.append((batch[0], _samples_of(fields[:_MOST_FIELDS]) or []))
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
            passes = [*self._passes, *(samples for _, samples in self._batches)]
            samples = [sample for samples in passes for sample in samples or ()]
            if not all(isinstance(sample, str) or sample.is_ready() for sample in samples):
                return
            self._checksums[rank] = self._own_checksums()
            self._passes, self._batches = [None] * PASSES, []
        if rank:
            self._notes.send([0], self._checksums[rank])
            self._has_ended = True
            return
        for other, note in self._notes.arrived("the inputs of a worker"):
            self._checksums[other] = note.value
        if len(self._checksums) == self._workers.size:
            self._has_ended = True
            self._judge([checksums for _, checksums in sorted(self._checksums.items())])

    def _own_checksums(self) -> Checksums:
        known = [samples for samples in self._passes if samples is not None]
        ranks = {rank for rank, _ in self._batches}
        has_one_sampler = len(self._batches) == PASSES and len(ranks) == 1
        fields = zip(*(samples for _, samples in self._batches), strict=False)
        return {
            "inputs": [*map(_checksum, known)] if len(known) == PASSES else [],
            "sampler_rank": ranks.pop() if has_one_sampler else None,
            "fields": [[_checksum([sample]) for sample in field] for field in fields],
        }

    def _judge(self, checksums: Sequence[Checksums]) -> None:
        from arignote.drop_in.unsupported import stop

        if pair := first_pair_with_one_sampler(checksums):
            first, second = map(self._name, pair)
            stop(
                f"{first} and {second} get the same samples, because both use a DistributedSampler "
                f"with rank={checksums[pair[0]]['sampler_rank']}, so a part of the dataset is left "
                "out of each epoch. Pass the global rank to the sampler, or omit its rank "
                "argument. LOCAL_RANK starts at 0 on every host."
            )
        pair = first_equal_pair([own["inputs"] for own in checksums])
        if pair and not of_process.has_named_same_batches:
            say(wording.same_batches(self._name(pair[0]), self._name(pair[1]), PASSES))

    def _name(self, rank: int) -> str:
        return f"worker {rank} on {env_vars.host_of(rank, self._workers.peers[rank].host)}"


def first_pair_with_one_sampler(checksums: Sequence[Checksums]) -> tuple[int, int] | None:
    """Return the first two ranks that get the same samples from samplers of one rank, or None.

    One equal field, such as the labels, is enough, because a dataset may augment the others.
    """
    first_with: dict[tuple[int, ...], int] = {}
    for rank, own in enumerate(checksums):
        for place, field in enumerate(own["fields"]):
            if own["sampler_rank"] is not None and len(set(field)) >= _LEAST_DISTINCT:
                first = first_with.setdefault((own["sampler_rank"], place, *field), rank)
                if first != rank:
                    return first, rank
    return None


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
