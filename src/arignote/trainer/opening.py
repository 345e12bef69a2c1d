"""Open a model's data set on all workers, and check that they have the same one.

A user's `data()` may download or convert files, which only one worker on each disk must do. So
worker 0 calls it first, then the first worker of each other host, and then the rest. A
collective in it ends a turn early (`comm/turns.py`).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch

from arignote.base.errors import UserError, shorten
from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.comm.diagnosis import ANSWER_AFTER_SECONDS
from arignote.comm.turns import Turns
from arignote.config.data_spec import parse_data_spec
from arignote.config.registry import DATA
from arignote.data.base import Dataset, as_batch, tensors_in
from arignote.data.torch_data import checksum_of_subsets, ignore_sampler, selections
from arignote.models.base import Model
from arignote.trainer.other_hosts import reading_own_files

_WHAT = "the opening of the data"
_LINE_SECONDS = 3.0
_NAP_SECONDS = 0.005
_ADVICE = (
    "The workers take turns calling data(). If data() is waiting for another worker rather than "
    "for a download, call arignote.barrier() before it starts waiting."
)
_COMPARED_SAMPLES = 8
_TOLERANCE = 1e-3
"""Two kinds of processor may resize an image slightly differently."""


def open_on_all(
    model: Model, data: Callable[[], Dataset], comm: Communicator
) -> tuple[Dataset, list[str]]:
    """Return the model's data set, which `data` opens, and the warnings about it; collective.

    Raises:
        UserError: the workers have different numbers of samples, or different classes.
    """
    if comm.size == 1:
        return data(), []
    if _is_ours(model):
        with reading_own_files(comm, _WHAT):
            dataset = data()
        _compare_sizes(dataset, comm)
        return dataset, list(_other_classes(dataset, comm, has_same_samples=False))
    turns = Turns(comm, _WHAT)
    with _without_deadline(comm):
        leader_waits = turns.wait()
        if leader_waits and comm.rank == 1:
            logger.warning(
                "data() is waiting for the other workers, so they will call data() now. Normally, "
                "they wait until the first worker has finished its call."
            )
        # A leader that waits inside `data()` would never hear of an error.
        with reading_own_files(comm, _WHAT, alone=leader_waits), turns.leading():
            dataset = data()
        turns.close()
    # Answer those who have asked meanwhile, because UCX warns at the end about unread messages.
    comm.still_waiting(_WHAT, time.monotonic() - ANSWER_AFTER_SECONDS)
    joined = list(_join_shards(dataset, comm))
    _compare_sizes(dataset, comm)
    samples = list(_other_samples(dataset, comm))
    classes = _other_classes(dataset, comm, has_same_samples=not samples)
    return dataset, [*joined, *samples, *classes]


def _is_ours(model: Model) -> bool:
    """Return whether Arignote's own code opens the data, which only reads."""
    if not type(model).data.__module__.startswith("arignote."):
        return False
    data = model.settings.run.data
    return not data or parse_data_spec(data).name in DATA


@contextmanager
def _without_deadline(comm: Communicator) -> Iterator[None]:
    """Let waits last as long as a download does, and say early for whom they are."""
    before = comm.timeout_seconds, comm.long_wait_seconds, comm.nap_seconds
    comm.timeout_seconds, comm.long_wait_seconds = threading.TIMEOUT_MAX, _LINE_SECONDS
    comm.nap_seconds, comm.long_wait_advice = _NAP_SECONDS, _ADVICE
    try:
        yield
    finally:
        comm.timeout_seconds, comm.long_wait_seconds, comm.nap_seconds = before
        comm.long_wait_advice = ""


def _join_shards(dataset: Dataset, comm: Communicator) -> Iterator[str]:
    """Ignore each sampler that only divides its set among the workers, and yield a line for it."""
    what = "the comparison of the samplers"
    for split in ("train", "validation"):
        _, subset = selections(dataset).get(split, (None, None))
        own = [0, 0] if subset is None else [len(subset), len(subset.dataset)]  # type: ignore[arg-type]
        counts, sizes = zip(*comm.allgather_object(own, what), strict=True)
        # Shards may be cut or padded to one length.
        if len(set(sizes)) > 1 or subset is None or abs(sum(counts) - sizes[0]) >= comm.size:
            continue
        holders = torch.zeros(sizes[0])
        holders[list(subset.indices)] = 1
        comm.allreduce_(holders, what)
        if sizes[0] - holders.count_nonzero() < min(comm.size, *counts):
            ignore_sampler(dataset, split)
            yield (
                f"ignoring the sampler of the {split} set because it shards the data by rank, "
                "which Arignote already does"
            )


def _compare_sizes(dataset: Dataset, comm: Communicator) -> None:
    sizes = f"{dataset.train_size:,} training and {dataset.validation_size:,} validation samples"
    first, *others = comm.allgather_object(sizes, "the comparison of the data")
    for peer, their_size in zip(comm.peers[1:], others, strict=True):
        if their_size != first:
            raise UserError(
                f"worker {peer.rank} on {peer.host} has {their_size}, but worker 0 has {first}. "
                "Give every worker the full dataset, because Arignote shards it for you."
            )


def _other_classes(
    dataset: Dataset, comm: Communicator, *, has_same_samples: bool
) -> Iterator[str]:
    """Yield a warning if only the order of the names differs, as that of a `set` does.

    Raises:
        UserError: the names differ otherwise, or the labels may differ with them.
    """
    classes = [*map(str, getattr(dataset, "classes", ()))]
    first, *others = comm.allgather_object(classes, "the comparison of the classes")
    pairs = zip(comm.peers[1:], others, strict=True)
    lines = [
        f"worker {peer.rank} on {peer.host} has the classes {shorten(theirs)}, but worker 0 has "
        f"{shorten(first)}. Use the same sorted list of classes on every worker."
        for peer, theirs in pairs
        if theirs != first
    ]
    if lines and not (
        has_same_samples and all(sorted(theirs) == sorted(first) for theirs in others)
    ):
        raise UserError(lines[0])
    yield from lines[:1]


def _other_samples(dataset: Dataset, comm: Communicator) -> Iterator[str]:
    """Yield a warning if a worker finds other samples than worker 0 at the same indices."""
    first, *others = comm.allgather_object(_sums(dataset), "the comparison of the samples")
    for peer, its in zip(comm.peers[1:], others, strict=True):
        pairs = zip(first, its, strict=False)
        if not all(math.isclose(*pair, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE) for pair in pairs):
            yield (
                f"data() returned different samples on worker {peer.rank} ({peer.host}) than on "
                "worker 0, so training may repeat samples or include validation samples. Do not "
                "shard by rank in data(), because Arignote shards the data for you. Use the same "
                "files on all workers, sort any file lists and sets, and seed any random "
                "operations."
            )
            return


def _sums(dataset: Dataset) -> list[float]:
    """Return sums over a few samples. The training's inputs are left out, as they may be random."""
    tensors: list[Any] = []
    # A broken sample is reported when its turn comes.
    with suppress(Exception):
        for index in _some_indices(dataset.train_size):
            tensors += tensors_in(as_batch(dataset.train_batch(index, seed=0, epoch=0)).targets)
        for index in _some_indices(dataset.validation_size):
            batch = as_batch(dataset.validation_batch(index))
            tensors += tensors_in([batch.inputs, batch.targets])
    sums = [float(tensor.double().nan_to_num(0, 0, 0).abs().sum()) for tensor in tensors]
    # Two shards of sorted data have the same targets. Single bytes are not close unless equal.
    return [*checksum_of_subsets(dataset).to_bytes(4, "little"), *sums]


def _some_indices(size: int) -> Any:
    """Return batches of one index each, which are spread evenly."""
    return np.linspace(0, size - 1, min(size, _COMPARED_SAMPLES)).astype(np.int64)[:, None]
