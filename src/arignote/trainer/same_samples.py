"""Spot-check that all workers have the same samples at the same indices.

A difference stops the run, so it must not be due to augmentation or rounding. A dataset may augment
with its own random generator, which Arignote cannot seed. A tensor therefore counts as different
only if repeated reads return the same values on each worker.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from arignote.comm.base import Communicator
from arignote.data.base import Dataset, as_batch, tensors_in
from arignote.data.draws import sample_bits
from arignote.data.torch_data import checksum_of_subsets

_WHAT = "the comparison of the samples"
_SAMPLES = 8
"""The number of samples to compare in each split."""
_REREADS = 16
"""A random flip looks like a constant difference between two workers once in 2**33 cases."""
_SKETCH = 32
"""Tensors are compared by random projections onto this many dimensions."""


class Difference(NamedTuple):
    """A worker whose samples differ from worker 0's samples."""

    rank: int
    what: str
    may_be_augmentation: bool = False
    """Whether only training inputs differ, which a built-in dataset may have augmented."""


class _Place(NamedTuple):
    """Identifies one tensor of one sample."""

    split: str
    sample: int
    role: str
    position: int


class _Summary(NamedTuple):
    """What the workers tell each other about a tensor."""

    checksum: int
    sketch: list[float]
    is_label: bool


_Summaries = dict[_Place, _Summary]


def find_difference(dataset: Dataset, comm: Communicator) -> Difference | None:
    """Return how some worker's samples differ, or None. All ranks must call this."""
    sizes = {"train": dataset.train_size, "validation": dataset.validation_size}
    samples = [(split, i) for split, size in sizes.items() for i in _spaced(size, _SAMPLES)]
    everyone = _gather(_read(dataset, samples), comm)
    subsets = comm.allgather_object(checksum_of_subsets(dataset), _WHAT)
    suspects: dict[_Place, int] = {}
    for rank, theirs in enumerate(everyone):
        # Hosts that list their files in different orders may need different indices to agree.
        if subsets[rank] != subsets[0] and theirs != everyone[0]:
            return Difference(rank, "a Subset or sampler selects different indices")
        is_remote = comm.peers[rank].host != comm.peers[0].host
        for place in _differing(everyone[0], theirs, is_remote=is_remote):
            suspects.setdefault(place, rank)
    for _ in range(_REREADS):
        if not suspects:
            break
        own = _read(dataset, sorted({(place.split, place.sample) for place in suspects}))
        varying = [place for place in suspects if own.get(place) != everyone[comm.rank].get(place)]
        for places in comm.allgather_object(varying, _WHAT):
            for place in places:
                suspects.pop(_Place(*place), None)
    for place, rank in suspects.items():
        if (place.split, place.role) != ("train", "input"):
            return Difference(
                rank, f"item {place.sample} of the {place.split} set has a different {place.role}"
            )
    for place, rank in suspects.items():
        if _is_reordered(dataset, place, rank, comm):
            return Difference(rank, "the train set is in a different order")
        what = f"item {place.sample} of the train set has a different input"
        return Difference(rank, what, may_be_augmentation=True)
    return None


def _spaced(size: int, count: int) -> list[int]:
    return [int(index) for index in np.linspace(0, size - 1, min(size, count))]


def _read(dataset: Dataset, samples: Iterable[tuple[str, int]]) -> _Summaries:
    """Read the samples with the given splits and indices, and summarize each of their tensors."""
    found = {}
    for split, index in samples:
        # A broken sample is reported when training reaches it.
        with suppress(Exception):
            indices = np.array([index], np.int64)
            batch = as_batch(
                dataset.train_batch(indices, seed=0, epoch=0)
                if split == "train"
                else dataset.validation_batch(indices)
            )
            for role, tensors in (("input", batch.inputs), ("target", batch.targets)):
                # The keys of a dict may come from a set, whose order depends on the process.
                parts: Any = tensors
                if type(parts) is dict:
                    parts = [parts[key] for key in sorted(parts)]
                for position, tensor in enumerate(tensors_in(parts)):
                    found[_Place(split, index, role, position)] = _summarize(tensor)
    return found


def _summarize(tensor: Any) -> _Summary:
    values = tensor.detach().cpu().double().nan_to_num(0, 0, 0).flatten().numpy()
    bits = sample_bits(np.arange(len(values)), seed=0, epoch=0).astype(np.int64)
    # This count sketch approximately preserves distances. It is exact for a short tensor.
    bins = np.arange(len(values)) if len(values) <= _SKETCH else bits % _SKETCH
    sketch = np.bincount(bins, np.where(bits < 0, -values, values), _SKETCH)
    is_label = len(values) == 1 and not tensor.is_floating_point()
    return _Summary(zlib.crc32(values.tobytes()), sketch.tolist(), is_label)


def _gather(own: _Summaries, comm: Communicator) -> list[_Summaries]:
    return [
        {_Place(*place): _Summary(*summary) for place, summary in pairs}
        for pairs in comm.allgather_object(list(own.items()), _WHAT)
    ]


def _differing(first: _Summaries, other: _Summaries, *, is_remote: bool) -> Iterable[_Place]:
    """Yield the places of the tensors that differ by more than rounding errors."""
    for place, ours in first.items():
        if place not in other:
            continue
        alike = np.array(
            [s.sketch for p, s in first.items() if p._replace(sample=place.sample) == place]
        )
        tolerance = 1e-3 * math.hypot(*ours.sketch) + 1e-5 * _mean_norm(alike)
        if is_remote:
            # Another CPU or library version may decode or resize an image slightly differently.
            tolerance += 0.05 * _mean_norm(alike - alike.mean(0))
        if math.dist(ours.sketch, other[place].sketch) > (0 if ours.is_label else tolerance):
            yield place


def _mean_norm(rows: npt.NDArray[np.float64]) -> float:
    return float(np.linalg.norm(rows, axis=1).mean())


def _is_reordered(dataset: Dataset, place: _Place, rank: int, comm: Communicator) -> bool:
    """Return whether worker `rank` has worker 0's training inputs, but mostly at other indices."""
    # If the orders of N samples are unrelated, about 16 of 4 sqrt(N) samples are read by both.
    indices = _spaced(dataset.train_size, 4 * math.isqrt(dataset.train_size) + 4)
    found = _read(dataset, [("train", index) for index in indices])
    summaries = (found.get(place._replace(sample=index)) for index in indices)
    everyone = comm.allgather_object([one and one.checksum for one in summaries], _WHAT)
    ours, theirs = everyone[0], everyone[rank]
    # An input that occurs several times says nothing about the order.
    counts = Counter(ours), Counter(theirs)
    moved = sum(
        a != b and counts[0][a] == counts[1][a] == 1 for a, b in zip(ours, theirs, strict=True)
    )
    return bool(moved > sum(a == b for a, b in zip(ours, theirs, strict=True)))
