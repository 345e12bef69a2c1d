"""Check that all workers have the same data in the same order, as `replica.shard` requires.

Otherwise, taking every n-th batch would silently skip some samples and repeat others.
"""

from __future__ import annotations

import math
import random
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

import numpy as np
import torch
from PIL.Image import Image
from torch.utils.data import DataLoader, Dataset, Subset

from arignote.base.errors import UserError
from arignote.base.log import logger
from arignote.base.seeds import load_random_state, random_state
from arignote.comm.base import Communicator
from arignote.comm.objects import allgather_over, broadcast_over

# These two values are not based on measurements.
TOLERANCE = 1e-5
"""Smaller differences between fingerprints are attributed to rounding on different CPUs."""
_PROBES = 5
"""The maximum number of samples in the first, quick comparison of the workers' data."""
_PATTERN = torch.linspace(0, 1700, 1024, dtype=torch.float64, device="cpu").sin() + 1.5
"""Per-element weights that make a fingerprint depend on the order of a tensor's elements."""
_GENERATORS: tuple[tuple[Callable[[], Any], Callable[[Any], object]], ...] = (
    (torch.get_rng_state, torch.set_rng_state),
    (np.random.get_state, np.random.set_state),
    (random.getstate, random.setstate),
)
"""The functions that get and set the state of each global random generator."""


def leaves_of(item: Any) -> Iterator[Any]:
    """Yield the leaf values of a nested batch or sample, up to a fixed depth and count."""
    return islice(_leaves(item, depth=6), 4096)


def _leaves(item: Any, depth: int) -> Iterator[Any]:
    parts: Iterable[Any] | None = None
    if isinstance(item, Mapping):
        parts = item.values()
    elif isinstance(item, tuple | list):
        parts = item
    elif hasattr(item, "__dataclass_fields__"):
        parts = [getattr(item, name, None) for name in item.__dataclass_fields__]
    elif isinstance(item, torch.Tensor) or hasattr(item, "tobytes") or callable(item):
        # Tensors, arrays, images and functions are leaves, even if they have attributes.
        parts = None
    elif hasattr(item, "__dict__"):
        parts = vars(item).values()
    if parts is None or not depth:
        yield item
        return
    for part in parts:
        yield from _leaves(part, depth - 1)


def _is_numeric(leaf: Any) -> bool:
    if isinstance(leaf, torch.Tensor):
        return leaf.layout == torch.strided and not (leaf.is_nested or leaf.is_quantized)
    return isinstance(leaf, np.ndarray) and leaf.dtype.kind in "biuf"


def samples_in(batch: Any) -> int:
    """Infer a batch's size from the first dimension of its tensors, or return 0 if ambiguous."""
    tensors = [
        leaf
        for leaf in leaves_of(batch)
        if (isinstance(leaf, torch.Tensor) and not leaf.is_nested) or isinstance(leaf, np.ndarray)
    ]
    lengths = {tensor.shape[0] for tensor in tensors if tensor.ndim}
    # A list of many tensors that look alike is a list of sequences rather than of fields.
    alike = len({(tensor.dtype, tensor.shape) for tensor in tensors}) == 1
    if len(lengths) != 1 or (isinstance(batch, list) and len(batch) > 2 and alike):
        return 0
    return int(lengths.pop())


def fingerprint(item: Any) -> float:
    """Return a numeric fingerprint of a batch that is insensitive to rounding differences."""
    leaves = list(islice(leaves_of(item), 64))
    total = 0.0
    size = 0
    for place, leaf in enumerate(filter(_is_numeric, leaves), 1):
        flat = leaf.reshape(-1)
        few = flat[:: len(flat) // len(_PATTERN) + 1]
        few = few.detach().cpu() if isinstance(few, torch.Tensor) else torch.tensor(few * 1.0)
        if few.is_complex():
            few = few.abs()
        values = few.double().nan_to_num(0.5, 1, -1)
        size += len(values)
        # No term is negative, so nothing cancels. The sign of a value still changes its term.
        terms = values + 2 * values.abs()
        total += math.sqrt(place) * float(terms @ _PATTERN[: len(values)])
    if total and size > 16:
        # The tensors suffice. Other fields, such as file paths, may differ between hosts.
        return math.log(total)
    plain = [leaf for leaf in leaves if isinstance(leaf, str | bytes | int | np.integer)]
    plain += [f"{leaf:.4g}" for leaf in leaves if isinstance(leaf, float | np.floating)]
    plain += [zlib.crc32(leaf.tobytes()) for leaf in leaves if isinstance(leaf, Image)]
    return zlib.crc32(repr(plain).encode()) / 2**28 + math.log(total or 1)


class CommonRandom:
    """Makes all workers use worker 0's global RNG state while they read from a data stream.

    Args:
        in_step: whether all workers read together. If not, they only agree before the first batch.
    """

    def __init__(self, comm: Communicator, name: str, *, in_step: bool) -> None:
        self._comm = comm
        self._name = name
        self._in_step = in_step
        self._states: list[Any] = []

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Set the global RNGs to the state shared by all workers for the duration of the context.

        All ranks must make the first call together, and with `in_step`, every later call too.
        """
        is_first = not self._states
        own = [get() for get, _ in _GENERATORS]
        if self._in_step or is_first:
            # Worker 0 broadcasts only the RNG states that have changed since the last read.
            news = {
                number: state
                for number, state in enumerate(own)
                if is_first or not _is_same(state, self._states[number])
            }
            what = f"the next batch of {self._name}"
            news = broadcast_over(self._comm, news, 0, what)
            self._states = [news[n] if n in news else self._states[n] for n in range(len(own))]
        # An RNG that is already in the shared state is not swapped out, so it advances with the
        # stream as it would in a single process.
        apart = [n for n, state in enumerate(self._states) if not _is_same(own[n], state)]
        for number in apart:
            _set_state(number, self._states[number])
        try:
            yield
        finally:
            self._states = [get() for get, _ in _GENERATORS]
            for number in apart:
                _set_state(number, own[number])


def _set_state(generator: int, state: Any) -> None:
    _, set_state = _GENERATORS[generator]
    set_state(state)


def _is_same(some: Any, other: Any) -> bool:
    if isinstance(some, torch.Tensor):
        return torch.equal(some, other)
    if isinstance(some[1], np.ndarray):
        # NumPy's state is a tuple with an array in it, which `==` cannot compare as a whole.
        return bool((some[1] == other[1]).all()) and some[2:] == other[2:]
    return bool(some == other)


class _Fingerprints(Dataset[float]):
    """A dataset wrapper that returns each sample's fingerprint, with fixed augmentation seeds."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __getitem__(self, index: int) -> float:
        # Seed the generators in `_GENERATORS`, but not those of GPUs.
        torch.default_generator.manual_seed(0)
        np.random.seed(0)
        random.seed(0)
        return fingerprint(self._dataset[index])


def _read_samples(loader: DataLoader[Any], indices: Sequence[int]) -> list[float]:
    """Return the fingerprints of the samples at `indices`, or [] if they cannot be read."""
    options: dict[str, Any] = {}
    if loader.num_workers:
        # A dataset that opens its files on first use must not do so before the loader forks.
        options = {
            "num_workers": 1,
            "multiprocessing_context": loader.multiprocessing_context,
            "worker_init_fn": loader.worker_init_fn,
        }
    probe = DataLoader(_Fingerprints(loader.dataset), batch_size=None, sampler=indices, **options)
    # Reading a sample seeds the global generators, which the script must not notice.
    state = random_state()
    found: list[float] = []
    # The script's own loop reports errors of the dataset, with the right traceback.
    with suppress(Exception):
        found = list(probe)
    load_random_state(state)
    return found


def _read_rows(batches: Sequence[Any], indices: Sequence[int]) -> list[float]:
    """Return a fingerprint for each sample in the batches at `indices`."""
    found: list[float] = []
    for index in indices:
        batch = batches[index]
        tensors = [leaf for leaf in leaves_of(batch) if _is_numeric(leaf) and leaf.ndim]
        rows = [[tensor[row] for tensor in tensors] for row in range(samples_in(batch))]
        found += map(fingerprint, rows or leaves_of(batch))
    return found


def is_divided(data: DataLoader[Any] | Sequence[Any], comm: Communicator, what: str) -> bool:
    """Return whether the data is already sharded across workers. All ranks must call this.

    Args:
        data: a loader of a map-style dataset, or a list of batches.

    Raises:
        UserError: the workers have overlapping samples, but at different indices.
    """
    items: Any = data.dataset if isinstance(data, DataLoader) else data
    if not hasattr(items, "__len__"):
        return False

    def read(indices: Sequence[int]) -> list[list[float]]:
        if isinstance(data, DataLoader):
            return allgather_over(comm, _read_samples(data, indices), what)
        return allgather_over(comm, _read_rows(data, indices), what)

    is_subset = isinstance(items, Subset)
    part = 0
    if is_subset:
        part = zlib.crc32(np.asarray(items.indices, dtype=np.int64).tobytes())
    lengths, parts = zip(*allgather_over(comm, (len(items), part), what), strict=True)
    if len(set(lengths)) == len(set(parts)) == 1:
        probes = range(0, len(items), len(items) // _PROBES + 1)
        first = read(probes)
        if all(_mostly_equal(first[0], other) for other in first):
            return False
        # A dataset with its own random generator differs from one reading to the next.
        if read(probes) != first:
            return False
    found: list[Any]
    if len(set(parts)) > 1:
        # The workers have different subsets, whose indices show an overlap exactly.
        own = []
        if is_subset:
            own = [int(index) for index in items.indices]
        found = allgather_over(comm, own, what)
    else:
        # If two workers have the same N samples and each draws 4 sqrt(N), about 16 coincide.
        count = min(len(items), 4 * math.isqrt(len(items)) + 4)
        found = read(random.Random(comm.rank).sample(range(len(items)), count))
    if any(set(found[0]) & set(other) for other in found[1:]):
        raise UserError(
            "the workers ordered or split the data differently. Call torch.manual_seed(seed) "
            "before random_split, use the same seed on all workers for any other shuffling, and "
            "sort any lists of files."
        )
    if comm.rank == 0:
        logger.warning(
            f"{what}: the workers have different data, so Arignote assumes that it is already "
            "sharded, and each worker trains on all of its local data. If the data should be "
            "identical, use the same seed on all workers."
        )
    return True


def _mostly_equal(some: Sequence[float], other: Sequence[float]) -> bool:
    equal = sum(abs(a - b) < TOLERANCE for a, b in zip(some, other, strict=False))
    return 2 * equal >= min(len(some), len(other))


def check_indices(own: set[int], first: set[int], length: int, comm: Communicator) -> None:
    """Raise a UserError if the sampler already shards by rank. All ranks must call this.

    Args:
        own, first: the indices drawn by this worker's sampler and by worker 0's sampler.
        length: the length of the dataset.
    """
    common = len(own & first)
    by_chance = len(own) * len(first) / max(length, 1)
    avoids_first = common <= by_chance / 4
    # Worker 0 has compared its indices with themselves.
    shared_with_first = common if comm.rank else 0
    own_sums = [avoids_first, len(own), shared_with_first]
    avoiding, drawn, shared = comm.allreduce_scalars(own_sums, "the comparison of the samplers")
    # A sampler that divides the data may drop a remainder, or pad it with repeated indices.
    is_whole = min(length - comm.size, 0.75 * length) < drawn < length + comm.size
    is_partition = is_whole and shared <= max(0, drawn - length) and shared < drawn - len(first)
    # A small overlap only means something if chance would give at least 16 common indices.
    has_enough_indices = len(first) ** 2 >= 16 * length
    if is_partition or (avoiding and has_enough_indices):
        raise UserError(
            "the loader's sampler already shards the data, and replica.shard would shard it again. "
            "Use the same sampler on all workers, or do not call replica.shard."
        )
