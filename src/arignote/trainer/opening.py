"""Open a model's dataset on all workers, and check that they all see the same data.

A user's `data()` may download or convert files, which only one worker per disk should do. Worker 0
therefore calls it first, then the first worker of each other host, and then the rest. If `data()`
calls a collective, the waiting workers are released early (see `comm/turns.py`).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from arignote.base.errors import UserError, shorten
from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.comm.diagnosis import ANSWER_AFTER_SECONDS
from arignote.comm.turns import Turns
from arignote.config.augment_options import NONE
from arignote.config.data_spec import parse_data_spec
from arignote.config.registry import DATA
from arignote.data.base import Dataset
from arignote.data.torch_data import ignore_sampler, selections
from arignote.models.base import Model
from arignote.trainer.other_hosts import reading_own_files
from arignote.trainer.same_samples import find_difference

_WHAT = "the opening of the data"
_LINE_SECONDS = 3.0
_NAP_SECONDS = 0.005
_ADVICE = (
    "The workers take turns calling data(). If data() is waiting for another worker rather than "
    "for a download, call arignote.barrier() before it starts waiting."
)
_REMEDY = (
    "Seed any random generator that you create, sort any file lists and sets, and use the same "
    "files on all hosts. Do not shard by rank in data(), because Arignote shards the data for you."
)


def open_on_all(
    model: Model, data: Callable[[], Dataset], comm: Communicator
) -> tuple[Dataset, list[str]]:
    """Open the dataset with `data()`, and return it with any warnings. All ranks must call this.

    Raises:
        UserError: the workers have different samples or different classes.
    """
    if comm.size == 1:
        return data(), []
    if _is_ours(model):
        with reading_own_files(comm, _WHAT):
            dataset = data()
        _compare_sizes(dataset, comm)
        warnings = list(_other_classes(dataset, comm, has_same_samples=False))
        if comm.host_count > 1 and (difference := find_difference(dataset, comm)):
            peer = comm.peers[difference.rank]
            problem = (
                f"the dataset on {peer.host} differs from the dataset on {comm.peers[0].host}: "
                f"{difference.what}. Copy the same files to all hosts."
            )
            if not difference.may_be_augmentation or model.settings.train.augment == NONE:
                raise UserError(problem)
            warnings.append(problem)
        return dataset, warnings
    turns = Turns(comm, _WHAT)
    with _without_deadline(comm):
        leader_waits = turns.wait()
        if leader_waits and comm.rank == 1:
            logger.warning(
                "data() is waiting for the other workers, so they will call data() now. Normally, "
                "they wait until the first worker has finished its call."
            )
        # A worker that is blocked in a collective inside `data()` could not receive the error.
        with reading_own_files(comm, _WHAT, alone=leader_waits), turns.leading():
            dataset = data()
        turns.close()
    # Answer any pending status queries, because UCX warns about unread messages at exit.
    comm.still_waiting(_WHAT, time.monotonic() - ANSWER_AFTER_SECONDS)
    joined = list(_join_shards(dataset, comm))
    _compare_sizes(dataset, comm)
    difference = find_difference(dataset, comm)
    warnings = [*joined, *_other_classes(dataset, comm, has_same_samples=not difference)]
    if difference:
        raise UserError(
            f"data() returned different samples on worker {difference.rank} "
            f"({comm.peers[difference.rank].host}) than on worker 0: {difference.what}. Training "
            f"could repeat samples, skip samples or include validation samples. {_REMEDY}"
        )
    return dataset, warnings


def _is_ours(model: Model) -> bool:
    """Return whether the dataset is opened by Arignote's built-in code, which writes no files."""
    if not type(model).data.__module__.startswith("arignote."):
        return False
    data = model.settings.run.data
    return not data or parse_data_spec(data).name in DATA


@contextmanager
def _without_deadline(comm: Communicator) -> Iterator[None]:
    """Disable the communication timeout to allow for downloads, and report long waits early."""
    before = comm.timeout_seconds, comm.long_wait_seconds, comm.nap_seconds
    comm.timeout_seconds, comm.long_wait_seconds = threading.TIMEOUT_MAX, _LINE_SECONDS
    comm.nap_seconds, comm.long_wait_advice = _NAP_SECONDS, _ADVICE
    try:
        yield
    finally:
        comm.timeout_seconds, comm.long_wait_seconds, comm.nap_seconds = before
        comm.long_wait_advice = ""


def _join_shards(dataset: Dataset, comm: Communicator) -> Iterator[str]:
    """Disable samplers that only shard the data by rank, and yield a warning for each."""
    what = "the comparison of the samplers"
    for split in ("train", "validation"):
        _, subset = selections(dataset).get(split, (None, None))
        own = [0, 0] if subset is None else [len(subset), len(subset.dataset)]  # type: ignore[arg-type]
        counts, sizes = zip(*comm.allgather_object(own, what), strict=True)
        # Allow for shards that were truncated or padded to the same length.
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
    """Yield a warning if the workers have the same class names in a different order.

    Raises:
        UserError: the class names differ, or the labels may differ along with their order.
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
