"""Load a worker's batches and move them to its device.

    dataset    --load-->   host memory   --copy, transform-->   device

Either the worker loads its batches itself, or loader processes do so ahead of time
(`data.loading.pool`). Their batches are bitwise identical.
"""

from __future__ import annotations

import mmap
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch
from torch import nn

from arignote.base.accelerator import (
    Mark,
    PinnedMemory,
    SideStream,
    keep_for_current_stream,
    wait_for_stream,
)
from arignote.base.errors import UserError
from arignote.config.settings import Settings
from arignote.data import stages
from arignote.data.base import Batch, Dataset, DictBatch, Split, as_batch, map_batch
from arignote.data.loading.pool import Pool, SampleRequest, ServerProcess
from arignote.data.worker_dataset import dataset_for_worker
from arignote.models.base import Model
from arignote.trainer.device import wants_channels_last


class Feed(ABC):
    """Base class for loading a worker's batches. A batch is valid until the next is loaded."""

    @abstractmethod
    def load(self, request: SampleRequest) -> Batch:
        """Return the requested batch, which is already on the device if loaders are used."""

    def prefetch(self, split: Split, requests: Iterable[SampleRequest]) -> None:  # noqa: B027
        """Load these batches in the background, in this order, and drop earlier requests.

        Call this after the time of `load` has been recorded. A loader process may wake up on the
        worker's core, and that delay should not count as waiting for data.
        """

    @abstractmethod
    def costs(self) -> dict[str, Any]:
        """Return the number of loader processes, their restarts, and the time spent per stage."""

    def close(self) -> None:  # noqa: B027
        """Stop the loader processes."""


class OwnFeed(Feed):
    """Loads each batch in the worker itself, when it is needed."""

    def __init__(self, dataset: Dataset, seed: int) -> None:
        self._dataset, self._seed = dataset, seed
        # Discard the time spent on opening the dataset.
        stages.take_seconds()

    def load(self, request: SampleRequest) -> Batch:
        if request.split == "validation":
            return as_batch(self._dataset.validation_batch(request.indices))
        # Copy the indices, since a dataset may modify them and they are part of the epoch's order.
        indices = request.indices.copy()
        return as_batch(self._dataset.train_batch(indices, seed=self._seed, epoch=request.epoch))

    def costs(self) -> dict[str, Any]:
        return {"loaders": 0, "restarts": 0, "seconds": dict(stages.seconds)}


class LoaderFeed(Feed):
    """Reads batches from shared memory, where background loader processes prefetch them."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool

    def load(self, request: SampleRequest) -> Batch:
        self.pool.release()
        return self._take(request)

    def _take(self, request: SampleRequest) -> Batch:
        return Batch(*map(torch.from_numpy, self.pool.take(request)))

    def prefetch(self, split: Split, requests: Iterable[SampleRequest]) -> None:
        self.pool.prefetch(split, requests)

    def costs(self) -> dict[str, Any]:
        pool = self.pool
        return {"loaders": len(pool), "restarts": pool.restarts, "seconds": dict(pool.seconds)}

    def close(self) -> None:
        self.pool.close()


class DeviceFeed(LoaderFeed):
    """Copies batches from loader processes to an accelerator, one batch ahead of training.

    loaders        load batch i + 2 and later ones
    copy stream    copies batch i + 1 from shared memory to the device
    trainer        trains on batch i, whose shared memory is free again once its copy is complete
    """

    def __init__(self, pool: Pool, copier: Copier) -> None:
        super().__init__(pool)
        self._copier = copier
        self._copies: deque[Copy] = deque()
        """Copies that still occupy shared memory, oldest first."""
        self._next: dict[Split, tuple[SampleRequest, Copy]] = {}
        """Copies of batches that `load` has not returned yet."""

    def load(self, request: SampleRequest) -> Batch:
        ahead = self._next.pop(request.split, None)
        if ahead is not None and ahead[0].key == request.key:
            return ahead[1].use()
        # Loading this batch may need all of the shared memory.
        self._release_all()
        return self._copy(request).use()

    def prefetch(self, split: Split, requests: Iterable[SampleRequest]) -> None:
        """Prefetch batches, and start copying the first to the device if it is already loaded."""
        while self._copies and self._copies[0].done():
            self._release()
        requests = list(islice(requests, self.pool.max_batches))
        if requests and self.pool.is_ready(requests[0]):
            first = requests.pop(0)
            self._next[split] = first, self._copy(first)
        self.pool.prefetch(split, requests)

    def close(self) -> None:
        self._release_all()
        self._copier.close()
        super().close()

    def _copy(self, request: SampleRequest) -> Copy:
        copy = self._copier.copy(self._take(request))
        self._copies.append(copy)
        return copy

    def _release_all(self) -> None:
        while self._copies:
            self._copies[0].wait()
            self._release()

    def _release(self) -> None:
        self._copies.popleft()
        self.pool.release()


class Copier:
    """Copies batches to a device asynchronously on a side stream.

    Args:
        memory: shared memory that holds all batches. We pin it if the driver allows that;
            otherwise, each batch is first copied to pinned memory from torch.
    """

    def __init__(self, device: torch.device, memory: mmap.mmap) -> None:
        self._device, self._stream = device, SideStream(device)
        self._memory = PinnedMemory(memory)

    def copy(self, batch: Batch) -> Copy:
        """Start copying a batch to the device. The source must not change during the copy."""
        if not self._memory.is_pinned:
            batch = Batch(*(tensor.pin_memory() for tensor in batch))
        with self._stream.inside():
            copied = Batch(*(tensor.to(self._device, non_blocking=True) for tensor in batch))
            return Copy(copied, Mark(self._device))

    def close(self) -> None:
        """Finish all copies and unpin the memory."""
        with self._stream.inside():
            wait_for_stream(self._device)
        self._memory.close()


class Copy:
    """A batch that is being copied to a device."""

    def __init__(self, batch: Batch, end: Mark) -> None:
        self._batch = batch
        self.done, self.wait = end.done, end.wait
        self._order_after = end.precede

    def use(self) -> Batch:
        """Make the current stream wait for the copy, and return the batch on the device."""
        self._order_after()
        for tensor in self._batch:
            # The copy stream allocated this memory, and must not reuse it while it is needed here.
            keep_for_current_stream(tensor)
        return self._batch


def check_mixing(model: object, settings: Settings) -> None:
    """Check that `model` can train on the class probabilities that `train.mix` produces.

    Raises:
        UserError: the model loads its own batches, or its custom loss may not accept probabilities.
    """
    mix, name = settings.train.mix, type(model).__name__
    if mix == "none":
        return
    if not isinstance(model, Model):
        raise UserError(
            f"train.mix={mix} requires an arignote.Model, but {name} loads its own batches. Set "
            "train.mix=none for this model."
        )
    if type(model).loss is not Model.loss and not model.takes_probabilities:
        raise UserError(
            f"train.mix={mix} converts the targets to class probabilities of shape (N, classes), "
            f"but {name} defines a custom loss. If that loss accepts probabilities, set "
            f"{name}.takes_probabilities = True. Otherwise, use train.mix=none"
        )


def open_feed(
    settings: Settings,
    dataset: Dataset,
    server: ServerProcess | None,
    *,
    own_data: bool,
    has_dicts: bool = False,
    samples: int,
    device: torch.device,
    worker: int,
) -> Feed:
    """Create the batch loader (`Feed`) that suits the given settings and device.

    Args:
        server: forks the loaders; if None, the worker loads its batches itself.
        own_data: whether the model's `data` method opened the dataset. In this case, loaders are
            only used if `loading.loaders` is set.
        has_dicts: whether the samples are dicts, which loader processes do not support.
        samples: size of the largest batch.
        worker: the worker's rank.

    Raises:
        UserError: see `dataset_for_worker`; or loaders were requested for dicts.
    """
    if has_dicts and settings.loading.loaders:
        raise UserError(
            "--loaders supports only samples that are (input, target) tensor pairs, not dicts. Run "
            "without --loaders."
        )
    if server is not None and (own_data or has_dicts) and settings.loading.loaders is None:
        server.close()
        server = None
    if server is None:
        return OwnFeed(dataset_for_worker(dataset, settings), settings.run.seed)
    pool = Pool(server, settings, dataset, samples=samples, worker=worker, own_data=own_data)
    if device.type == "cpu":
        return LoaderFeed(pool)
    return DeviceFeed(pool, Copier(device, pool.memory))


@dataclass(frozen=True)
class DeviceTransform:
    """Converts a loaded batch to the input format of the module, on the device."""

    device: torch.device
    double: bool
    """Whether to convert floating-point values to float64."""
    channels_last: bool
    """Whether to convert images to the memory format `torch.channels_last`."""
    statistics: tuple[torch.Tensor, torch.Tensor] | None = None
    """Mean and standard deviation per channel, (C, 1, 1) float32, to normalize images on the
    device; None if loaders normalize them."""

    def __call__(self, batch: Batch) -> Batch:
        if isinstance(batch, DictBatch):
            return map_batch(lambda t: self._widened(t.to(self.device, non_blocking=True)), batch)
        inputs, targets = (tensor.to(self.device, non_blocking=True) for tensor in batch)
        if self.statistics is not None:
            mean, deviation = self.statistics
            # This gives bitwise the same result as `data.images.normalize`.
            inputs = inputs.permute(0, 3, 1, 2).float().sub_(mean).div_(deviation)
        inputs, targets = self._widened(inputs), self._widened(targets)
        if self.channels_last and inputs.ndim == 4:
            inputs = inputs.contiguous(memory_format=torch.channels_last)
        elif self.statistics is not None:
            inputs = inputs.contiguous()
        return Batch(inputs, targets)

    def _widened(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.double() if self.double and tensor.is_floating_point() else tensor


def open_device_transform(
    settings: Settings, dataset: Dataset, module: nn.Module, device: torch.device
) -> DeviceTransform:
    """Create the on-device transform that turns loaded batches into inputs for `module`."""
    statistics = None
    if settings.loading.normalize == "device":
        mean, deviation = (
            torch.tensor(channels, dtype=torch.float32, device=device)[:, None, None]
            for channels in (dataset.mean, dataset.deviation)
        )
        statistics = mean, deviation
    return DeviceTransform(
        device,
        double=settings.train.precision == "fp64",
        channels_last=wants_channels_last(settings, module),
        statistics=statistics,
    )
