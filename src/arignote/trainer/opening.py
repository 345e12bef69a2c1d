"""Open a model's data set on all workers, and check that they have the same one.

A user's `data()` may download or convert files, which only one worker on each disk must do. So
worker 0 calls it first, then the first worker of each other host, and then the rest.
"""

from __future__ import annotations

import inspect
import math
import re
import site
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np

from arignote.base.errors import UserError, shorten
from arignote.base.log import ONCE, logger
from arignote.comm.base import Communicator
from arignote.comm.diagnosis import ANSWER_AFTER_SECONDS
from arignote.config.data_spec import parse_data_spec
from arignote.config.registry import DATA
from arignote.data.base import Dataset, as_batch, tensors_in
from arignote.models.base import Model
from arignote.trainer.other_hosts import reading_own_files

_WHAT = "the opening of the data"
_LINE_SECONDS = 3.0
_NAP_SECONDS = 0.005
_COLLECTIVE = re.compile(
    r"^[^#\n]*\b(barrier|bcast|broadcast_object\w*|all_?gather\w*|all_?reduce|init_process_group"
    r"|arignote\.(device|load|save)|(comm\w*|world)\.(gather|scatter|reduce|send|recv|split)\w*)\(",
    re.IGNORECASE | re.MULTILINE,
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
        return dataset, []
    # In turns, a collective in `data()` would never end. Such a model orders its workers itself.
    file = max(comm.allgather_object(_file_with_collective(model), "the model's data()"))
    if file:
        logger.warning(
            f"{file} calls a collective, so all workers open the data at once", extra=ONCE
        )
    turn = 0 if file or comm.rank == 0 else 1 if comm.local_rank == 0 else 2
    with _without_deadline(comm):
        for number in range(3):
            with reading_own_files(comm, _WHAT):
                if number == turn:
                    dataset = data()
    # Answer those who have asked meanwhile, because UCX warns at the end about unread messages.
    comm.still_waiting(_WHAT, time.monotonic() - ANSWER_AFTER_SECONDS)
    _compare_sizes(dataset, comm)
    return dataset, list(_other_samples(dataset, comm))


def _is_ours(model: Model) -> bool:
    """Return whether Arignote's own code opens the data, which only reads."""
    if not type(model).data.__module__.startswith("arignote."):
        return False
    data = model.settings.run.data
    return not data or parse_data_spec(data).name in DATA


def _file_with_collective(model: Model) -> str:
    """Return an imported file of the user's, in or below the model's folder, with such a call."""
    data = inspect.unwrap(type(model).data)
    is_own = not data.__module__.startswith("arignote.")
    folder = Path(inspect.getfile(data)).parent if is_own else Path.cwd()
    paths = sysconfig.get_paths()
    places = paths["stdlib"], paths["purelib"], paths["platlib"], site.getusersitepackages()
    # The model itself may be an installed package.
    installed = tuple(path for path in places if not folder.is_relative_to(path))
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or name.partition(".")[0] == "arignote":
            continue
        is_installed = file.startswith(installed)
        path = Path(file)
        if path.suffix == ".py" and not is_installed and path.is_relative_to(folder):
            with suppress(OSError):
                if _COLLECTIVE.search(path.read_text(errors="replace")):
                    return path.name
    return ""


@contextmanager
def _without_deadline(comm: Communicator) -> Iterator[None]:
    """Let waits last as long as a download does, and say early for whom they are."""
    before = comm.timeout_seconds, comm.long_wait_seconds, comm.nap_seconds
    comm.timeout_seconds, comm.long_wait_seconds = threading.TIMEOUT_MAX, _LINE_SECONDS
    comm.nap_seconds = _NAP_SECONDS
    try:
        yield
    finally:
        comm.timeout_seconds, comm.long_wait_seconds, comm.nap_seconds = before


def _compare_sizes(dataset: Dataset, comm: Communicator) -> None:
    sizes = f"{dataset.train_size:,} training and {dataset.validation_size:,} validation samples"
    classes = [*map(str, getattr(dataset, "classes", ()))]
    first, *others = comm.allgather_object([sizes, classes], "the comparison of the data")
    for peer, (its_sizes, its_classes) in zip(comm.peers[1:], others, strict=True):
        who = f"worker {peer.rank} on {peer.host}"
        if its_sizes != first[0]:
            raise UserError(
                f"{who} has {its_sizes}, but worker 0 has {first[0]}: give every worker the whole "
                "data set, which Arignote divides itself"
            )
        if its_classes != first[1]:
            raise UserError(
                f"{who} has the classes {shorten(its_classes)}, but worker 0 has "
                f"{shorten(first[1])}: give every worker the same ones, and sort them"
            )


def _other_samples(dataset: Dataset, comm: Communicator) -> Iterator[str]:
    """Yield a warning if a worker finds other samples than worker 0 at the same indices."""
    first, *others = comm.allgather_object(_sums(dataset), "the comparison of the samples")
    for peer, its in zip(comm.peers[1:], others, strict=True):
        pairs = zip(first, its, strict=False)
        if not all(math.isclose(*pair, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE) for pair in pairs):
            yield (
                f"data() gives worker {peer.rank} on {peer.host} other samples than worker 0, so "
                "the training may repeat some, or see those of the validation: use the same files, "
                "sort lists of files and sets, and seed what is random"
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
    return [float(tensor.double().nan_to_num(0, 0, 0).abs().sum()) for tensor in tensors]


def _some_indices(size: int) -> Any:
    """Return batches of one index each, which are spread evenly."""
    return np.linspace(0, size - 1, min(size, _COMPARED_SAMPLES)).astype(np.int64)[:, None]
