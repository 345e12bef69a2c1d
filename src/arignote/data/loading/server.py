"""The fork server for data loading, which opens a dataset once and forks the loader processes.

A worker starts it as `python -m arignote.data.loading.server FD`. The loaders share the opened
dataset. For built-in datasets, the server does not import torch, so a loader only needs about 15
MB. The first message on the socket FD describes the dataset. Each later message requests a loader,
and carries two file descriptors: the loader's socket, and the memory that it shares with the
worker.
"""

from __future__ import annotations

import math
import mmap
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from arignote.base import log
from arignote.base.channel import Message, receive, send
from arignote.base.env_vars import leave_mpi_job
from arignote.base.errors import ArignoteError, DataError
from arignote.base.log import logger
from arignote.base.orphans import die_with_parent
from arignote.config.data_spec import parse_data_spec
from arignote.config.model_source import find_model
from arignote.config.registry import DATA
from arignote.config.settings import Settings
from arignote.data import images
from arignote.data.base import ArrayDataset, Arrays, Dataset, data_of
from arignote.data.stages import stage, take_seconds
from arignote.data.worker_dataset import dataset_for_worker

type ArrayType = Sequence[Any]
"""The dtype and shape of an array, without the first axis: `["float32", [3, 224, 224]]`."""

_CACHE_LINE = 64
_MAX_FAILURE = 5000
"""Maximum length of an error message; each character takes at most 12 bytes in JSON."""


def main(file: int) -> None:
    """Open the dataset, and fork data loaders on request until the worker closes its socket."""
    die_with_parent()
    # The launcher and the worker handle Ctrl-C.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    channel = socket.socket(fileno=file)
    if (received := receive(channel)) is None:
        # The worker does not need loaders.
        return
    given, _ = received
    try:
        dataset = _open(given)
    except BaseException as error:
        with suppress(OSError):
            send(channel, _failure(error))
        return
    log.set_up(given["worker"], loader=True)
    processes: dict[int, int] = {}
    while (received := receive(channel)) is not None:
        message, files = received
        number = int(message["loader"])
        if number in processes:
            _report_end(number, processes[number])
        processes[number] = _fork(dataset, given, channel, files)


def _open(given: Message) -> Dataset:
    """Open the worker's dataset in the fork server, using the settings in the message `given`.

    Raises:
        UserError: the dataset cannot be opened in this process.
    """
    settings = Settings(**given["settings"])
    if given["joined"]:
        # This process started before the worker joined the job, and user code may query the rank.
        leave_mpi_job(given["joined"])
    opened: Callable[[], Dataset]
    if given["own_data"]:
        model: Any = find_model(settings.run.model).load()()
        model.settings = settings
        opened = model.data
    else:
        spec = parse_data_spec(data_of(settings))
        opened = partial(DATA.load(spec.name).open, spec, augment=settings.train.augment)
    # Only the user's own code may have imported torch.
    if "torch" in sys.modules:
        import torch

        from arignote.base.seeds import seed_build

        torch.set_num_threads(1)
        # Datasets that draw random numbers must draw the same ones as in the worker.
        seed_build(settings.run.seed)
    dataset = opened()
    for split in given["ignored_samplers"]:
        from arignote.data.torch_data import ignore_sampler

        ignore_sampler(dataset, split)
    if isinstance(dataset, images.ImageDataset):
        dataset.statistics = given["statistics"]
    return dataset_for_worker(dataset, settings)


def _report_end(number: int, process: int) -> None:
    _, status = os.waitpid(process, 0)
    code = os.waitstatus_to_exitcode(status)
    cause = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
    logger.warning(
        "data loader %d (pid %d) %s, so a new one is being started", number, process, cause
    )


def _fork(dataset: Dataset, given: Message, server: socket.socket, files: list[int]) -> int:
    """Start a loader and return its process id."""
    parent = os.getpid()
    process = os.fork()
    if process:
        for file in files:
            os.close(file)
        return process
    try:
        die_with_parent(parent=parent)
        server.close()
        channel, memory = socket.socket(fileno=files[0]), mmap.mmap(files[1], 0)
        # The loaders already run in parallel, so each one decodes with a single thread.
        images.decode_threads = 1
        _load(dataset, given, channel, memory)
    finally:
        os._exit(0)


def _load(dataset: Dataset, given: Message, channel: socket.socket, memory: mmap.mmap) -> None:
    """Run a data loader's main loop, loading batch slices until the worker closes the socket."""
    seed = given["settings"]["run"]["seed"]
    while (received := receive(channel)) is not None:
        order, _ = received
        answer: Message = {}
        try:
            arrays = batch_arrays(
                memory, order["begin"], order["samples"], given["arrays"][order["split"]]
            )
            indices, inputs, targets = (array[slice(*order["part"])] for array in arrays)
            _load_part(dataset, order, indices, Arrays(inputs, targets), seed)
        except BaseException as error:
            # Any exception, even SystemExit, comes from the dataset.
            answer = _failure(error)
        try:
            send(channel, {**answer, "seconds": take_seconds()})
        except OSError:
            return


def _load_part(dataset: Dataset, order: Message, indices: Any, out: Arrays, seed: int) -> None:
    split, epoch = order["split"], order["epoch"]
    if isinstance(dataset, ArrayDataset):
        dataset.load(split, indices, out, seed=seed, epoch=epoch)
        return
    if split == "train":
        batch = dataset.train_batch(indices, seed=seed, epoch=epoch)
    else:
        batch = dataset.validation_batch(indices)
    with stage("copy"):
        for name, tensor, array in zip(batch._fields, batch, out, strict=True):
            # Check explicitly, because NumPy would silently broadcast or cast on assignment.
            if (got := tensor.numpy()).dtype != array.dtype or got.shape != array.shape:
                raise DataError(
                    f"a {split} batch from {type(dataset).__name__} has {name} of dtype "
                    f"{got.dtype} and shape {got.shape}, but {array.dtype} and {array.shape} were "
                    "expected based on the first sample. Use the same dtype and shape for all "
                    "samples, or pass --loaders 0"
                )
            array[:] = got


def _failure(error: BaseException) -> Message:
    """Serialize `error` into a message, so that the worker can re-raise it."""
    expected = isinstance(error, ArignoteError)
    text = str(error) if expected else "".join(traceback.format_exception(error))
    if len(text) > _MAX_FAILURE:
        text = f"...{text[-_MAX_FAILURE:]}"
    return {"failure": text, "expected": expected}


def batch_arrays(
    memory: mmap.mmap, begin: int, samples: int, types: Sequence[ArrayType]
) -> list[np.ndarray[Any, Any]]:
    """Return NumPy views of a batch's arrays, which start at byte offset `begin` in `memory`."""
    arrays = []
    for dtype, shape in types:
        array = np.frombuffer(memory, dtype, samples * math.prod(shape), begin)
        arrays.append(array.reshape(samples, *shape))
        begin += _aligned(array.nbytes)
    return arrays


def batch_bytes(samples: int, types: Sequence[ArrayType]) -> int:
    """Return the size of a batch's arrays in bytes."""
    return sum(
        _aligned(np.dtype(dtype).itemsize * samples * math.prod(shape)) for dtype, shape in types
    )


def _aligned(size: int) -> int:
    """Round `size` up to a multiple of the cache line size."""
    return -(-size // _CACHE_LINE) * _CACHE_LINE


if __name__ == "__main__":
    main(int(sys.argv[1]))
