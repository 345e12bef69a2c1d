"""A pool of loader processes that prepare a worker's next batches in shared memory.

Each batch is split into one part per loader, so all loaders work on the batch that is needed next.
The contents of a batch do not depend on the number of loaders.

If a loader dies, for example because it runs out of memory or a decoder crashes, its socket closes.
The fork server then starts a new loader, which receives all unfinished orders (requests for a part
of a batch) and writes the same samples to the same memory. The run fails if a loader dies three
times in a row without finishing a part.
"""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import NoReturn

import numpy as np

from arignote.base.channel import Message, channel_pair, readable, receive, send
from arignote.base.env_vars import JOINED_VARIABLE
from arignote.base.errors import DataError, ForeignError, LoaderError, UserError
from arignote.base.files import memory_file
from arignote.base.limits import within_cpu_quota
from arignote.config.data_spec import parse_data_spec
from arignote.config.registry import DATA
from arignote.config.settings import Settings
from arignote.data.base import Arrays, Batch, Dataset, Split
from arignote.data.images import ImageDataset
from arignote.data.loading.server import ArrayType, batch_arrays, batch_bytes
from arignote.data.sharding import Indices, worker_slice
from arignote.data.stages import STAGES
from arignote.data.worker_dataset import dataset_for_worker

_MAX_DEFAULT_LOADERS = 4
_MAX_DEATHS = 3
_CLOSE_SECONDS = 5.0

type _Key = tuple[str, int, bytes]


@dataclass(frozen=True)
class SampleRequest:
    """A request for one batch: the split, the sample indices and the epoch (for augmentation)."""

    split: Split
    epoch: int
    indices: Indices

    @property
    def key(self) -> _Key:
        """A hashable key that identifies the batch."""
        return self.split, self.epoch, self.indices.tobytes()


def loader_count(settings: Settings) -> int:
    """Return the configured or default number of data loader processes per worker."""
    if settings.loading.loaders is not None:
        return settings.loading.loaders
    data = settings.run.data
    if not data or not DATA.load(parse_data_spec(data).name).reads_samples:
        return 0
    threads = int(os.environ.get("OMP_NUM_THREADS", "0"))
    return min(_MAX_DEFAULT_LOADERS, threads or within_cpu_quota(len(os.sched_getaffinity(0))))


class ServerProcess:
    """A handle to the fork server, the subprocess that opens the dataset and forks data loaders.

    Start it before initializing MPI and CUDA, since a process that uses them must not fork. It
    imports its modules while the worker starts.
    """

    def __init__(self) -> None:
        self.channel, theirs = channel_pair()
        # Disable thread pools, because only the thread that calls fork survives in the child.
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "arignote.data.loading.server", str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                env=environment,
            )

    @property
    def pid(self) -> int:
        """The process id of the server."""
        return self._process.pid

    def open(self, description: Message) -> None:
        """Send the dataset description to the fork server, which then opens the dataset."""
        # If the server has died, we detect its closed socket later. The same applies to `fork`.
        with suppress(OSError):
            send(self.channel, description)

    def fork(self, number: int, memory: int) -> socket.socket:
        """Start a data loader that shares the memory file `memory`, and return a socket to it."""
        ours, theirs = channel_pair()
        with theirs, suppress(OSError):
            send(self.channel, {"loader": number}, (theirs.fileno(), memory))
        return ours

    def close(self) -> None:
        """Stop the server and its loaders, and wait for them to exit."""
        self.channel.close()
        try:
            self._process.wait(_CLOSE_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


@dataclass(eq=False)
class _Batch:
    """A batch that is being loaded or used."""

    begin: int
    """The offset of the batch in shared memory, in bytes."""
    arrays: Arrays
    parts_left: int
    failure: Message | None = None


@dataclass
class _Loader:
    channel: socket.socket
    orders: deque[tuple[Message, _Batch]] = field(default_factory=deque)
    """The orders that the loader has not answered yet."""
    deaths: int = 0
    """How often the loader has died since its last reply."""


class Pool:
    """Manages a worker's data loader processes and the batches that they prefetch.

    Args:
        dataset: the worker's dataset.
        samples: size of the largest batch.
        worker: the worker's rank, for messages.
        own_data: whether the model's `data` method opens the dataset.

    Raises:
        UserError: there is not enough memory for the batches.
    """

    def __init__(
        self,
        server: ServerProcess,
        settings: Settings,
        dataset: Dataset,
        *,
        samples: int,
        worker: int,
        own_data: bool = False,
    ) -> None:
        count = loader_count(settings)
        self.max_batches = 2 * count + 2
        """Maximum number of batches to load ahead; more would not be faster."""
        self.restarts = 0
        self.seconds = dict.fromkeys(STAGES, 0.0)
        """Seconds that the loaders spent on each stage."""
        self._server, self._worker = server, worker
        self._timeout_seconds = settings.loading.timeout_seconds
        self._opened_by = time.monotonic() + 2 * getattr(dataset, "open_seconds", 0.0)
        """When the server should have opened the dataset; the timeout only counts from then."""
        self._types = _array_types(dataset_for_worker(dataset, settings))
        self._requested: dict[_Key, _Batch] = {}
        """The batches that have not been taken yet, with the oldest request first."""
        self._taken: deque[_Batch] = deque()
        size = max(batch_bytes(samples, types) for types in self._types.values())
        places = max(2, min(settings.loading.ahead_mib * 2**20 // size, self.max_batches))
        self._file, self.memory = _share_memory(places * size)
        self._free = [place * size for place in range(places)]
        """The offsets in shared memory at which there is room for a batch."""
        server.open(
            {
                "settings": settings.model_dump(),
                "own_data": own_data,
                "ignored_samplers": getattr(dataset, "_ignored_samplers", []),
                "statistics": dataset.statistics if isinstance(dataset, ImageDataset) else None,
                "arrays": self._types,
                "worker": worker,
                "joined": os.environ.get(JOINED_VARIABLE, ""),
            }
        )
        self._loaders = [_Loader(server.fork(number, self._file)) for number in range(count)]

    def __len__(self) -> int:
        return len(self._loaders)

    def request(self, request: SampleRequest) -> bool:
        """Start loading a batch if it is not yet requested. Return False if no buffer is free."""
        if request.key in self._requested:
            return True
        if not self._free:
            return False
        samples, types, begin = len(request.indices), self._types[request.split], self._free.pop()
        indices, *arrays = batch_arrays(self.memory, begin, samples, types)
        indices[:] = request.indices
        parts = min(len(self._loaders), samples)
        batch = _Batch(begin, Arrays(*arrays), parts)
        self._requested[request.key] = batch
        order = {"split": request.split, "epoch": request.epoch, "begin": begin, "samples": samples}
        for rank, loader in enumerate(self._loaders[:parts]):
            part = worker_slice(samples, rank=rank, workers=parts)
            loader.orders.append(({**order, "part": [part.start, part.stop]}, batch))
            # If the loader has died, we detect its closed socket and resend to its replacement.
            with suppress(OSError):
                send(loader.channel, loader.orders[-1][0])
        return True

    def prefetch(self, split: Split, requests: Iterable[SampleRequest]) -> None:
        """Start loading the requested batches in order, until the shared memory buffers are full.

        Earlier requests for the same split are dropped unless they are also in `requests`.
        """
        wanted = {request.key: request for request in islice(requests, self.max_batches)}
        for key in [key for key in self._requested if key[0] == split and key not in wanted]:
            self._drop(key)
        for request in wanted.values():
            if not self.request(request):
                return

    def is_ready(self, request: SampleRequest) -> bool:
        """Return whether a requested batch has been loaded without errors."""
        self._handle_answers(0.0)
        batch = self._requested.get(request.key)
        return batch is not None and not batch.parts_left and batch.failure is None

    def take(self, request: SampleRequest) -> Arrays:
        """Wait for a batch and return it. Its buffer stays valid until `release` is called.

        Before you `release` a batch, only take another one if it `is_ready`, because there may be
        no room to load it.

        Raises:
            LoaderError: the batch was not ready in time, or a loader died repeatedly.
            DataError: a sample cannot be read.
            ForeignError: the user's dataset raised another exception.
        """
        while not self.request(request):
            # Make room by dropping the batch that is needed last.
            self._drop(next(reversed(self._requested)))
        batch = self._requested.pop(request.key)
        self._taken.append(batch)
        self._wait_for(batch)
        if batch.failure is not None:
            _raise_failure(batch.failure)
        return batch.arrays

    def release(self) -> None:
        """Free the buffer of the oldest batch that `take` returned, if there is one."""
        if self._taken:
            self._free.append(self._taken.popleft().begin)

    def close(self) -> None:
        """Stop the loaders, and wait for them to exit."""
        for loader in self._loaders:
            loader.channel.close()
        self._server.close()
        os.close(self._file)

    def _drop(self, key: _Key) -> None:
        # Loaders may still be writing to the batch.
        self._wait_for(self._requested[key])
        self._free.append(self._requested.pop(key).begin)

    def _wait_for(self, batch: _Batch) -> None:
        deadline = max(time.monotonic(), self._opened_by) + self._timeout_seconds
        while batch.parts_left:
            left = deadline - time.monotonic()
            self._handle_answers(left)
            if left <= 0 and batch.parts_left:
                late = next(n for n, loader in enumerate(self._loaders) if loader.orders)
                raise LoaderError(
                    f"data loader {late} of worker {self._worker} has not returned any data for "
                    f"{self._timeout_seconds:g} s (loading.timeout_seconds). Check the storage "
                    "that it reads from."
                )

    def _handle_answers(self, seconds: float) -> None:
        """Wait up to `seconds` for replies from loaders, and handle them."""
        channels = [loader.channel for loader in self._loaders]
        ready = readable([self._server.channel, *channels], seconds)
        if self._server.channel in ready:
            received = receive(self._server.channel)
            if received is not None:
                _raise_failure(received[0])
            raise LoaderError(
                f"the process that starts the data loaders of worker {self._worker} has died. If "
                "it was killed because the host ran out of memory, reduce --loaders. Then continue "
                "the run with --resume."
            )
        for number, loader in enumerate(self._loaders):
            if loader.channel not in ready:
                continue
            received = receive(loader.channel)
            if received is None:
                self._restart(number)
                continue
            answer, _ = received
            _, batch = loader.orders.popleft()
            loader.deaths = 0
            batch.parts_left -= 1
            if "failure" in answer:
                batch.failure = answer
            for stage, spent in answer["seconds"].items():
                self.seconds[stage] += spent

    def _restart(self, number: int) -> None:
        loader = self._loaders[number]
        loader.deaths += 1
        if loader.deaths >= _MAX_DEATHS:
            raise LoaderError(
                f"data loader {number} of worker {self._worker} died {_MAX_DEATHS} times on the "
                "same samples. The host may be out of memory, or a file may be crashing the "
                "decoder."
            )
        self.restarts += 1
        loader.channel.close()
        loader.channel = self._server.fork(number, self._file)
        for order, _ in loader.orders:
            with suppress(OSError):
                send(loader.channel, order)


def _share_memory(size: int) -> tuple[int, mmap.mmap]:
    """Allocate shared memory in an anonymous file, which cannot be left behind in /dev/shm."""
    file = memory_file("arignote-loading")
    try:
        os.ftruncate(file, size)
        return file, mmap.mmap(file, size)
    except (OSError, ValueError, OverflowError) as error:
        os.close(file)
        raise UserError(
            f"cannot allocate {size / 2**20:,.0f} MiB of memory for the data loaders ({error}). "
            "Reduce loading.ahead_mib or train.batch_size."
        ) from None


def _array_types(dataset: Dataset) -> Mapping[Split, list[ArrayType]]:
    """Load a sample of each split, and return the types of its indices, inputs and targets."""
    first = np.zeros(1, np.int64)
    train = dataset.train_batch(first, seed=0, epoch=0)
    # A user's dataset may have other shapes in validation, or no validation set.
    validation = dataset.validation_batch(first) if dataset.validation_size else train
    batches: dict[Split, Batch] = {"train": train, "validation": validation}
    return {
        split: [["int64", []], *([str(t.numpy().dtype), t.shape[1:]] for t in batch)]
        for split, batch in batches.items()
    }


def _raise_failure(message: Message) -> NoReturn:
    raise (DataError if message["expected"] else ForeignError)(message["failure"])
