"""Implement `arignote bench loader`, which compares Arignote's loaders with PyTorch's DataLoader.

prepared     the output of `arignote prepare`: random crops of stored pixels, mirrored
imagefolder  JPEG files, decoded for every batch, mirrored
torch        the same files with a torch Dataset that uses Pillow, like torchvision's transforms

A run starts without prefetched batches and ends when the last batch has arrived, so no case
benefits from work outside the measured time. Further rows show the time to the first batch and the
memory of new loaders, and the time to open a large dataset.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import psutil
import torch
from PIL import Image, ImageOps
from torch.utils.data import DataLoader
from torch.utils.data import Dataset as TorchDataset

from arignote.comm.process_groups import ProcessGroups
from arignote.config.load import resolve
from arignote.config.settings import Settings
from arignote.data.base import open_data
from arignote.data.images import ImageDataset
from arignote.data.loading.pool import SampleRequest, ServerProcess
from arignote.data.sharding import Indices
from arignote.tools.bench import loader_index
from arignote.tools.bench.harness import Case, DetailedRow, Row, measure, quartiles, run_worker
from arignote.trainer.feed import Feed, LoaderFeed, open_feed

_FLOATS_PER_PAGE = 4096 // 4
_MOST_STARTS = 3
_OWN_MEAN = "imagefolder, own mean"
_BATCHES = ("/memfd:", "/dev/shm/")
"""The path prefixes of the shared memory in which Arignote and PyTorch store batches."""


def bench(options: dict[str, Any], settings: Settings, groups: ProcessGroups) -> Iterator[Row]:
    """Benchmark the startup time, memory use and throughput of each kind of data loader."""
    starts = min(max(int(options["seconds"]), 1), _MOST_STARTS)
    yield from _measure_startup(options, max(options["loaders"]), starts)
    yield _large_index(starts, Path(options["prepared"]).parent)
    for loaders in options["loaders"]:
        yield from _measure(options, loaders, groups)


def _open(
    options: dict[str, Any], name: str, loaders: int, like: ImageDataset | None = None
) -> tuple[ImageDataset, LoaderFeed]:
    """Open the dataset `name` and start its loaders, reusing the statistics of `like` if given."""
    size, batch_size = options["size"], options["batch_size"]
    spec, augment = f"imagefolder:{options['images']},size={size},keep=false", "mirror"
    if name == "prepared":
        spec, augment = f"prepared:{options['prepared']},size={size}", "crop+mirror"
    # Start the server first, so that it imports its modules while we open the dataset.
    server = ServerProcess()
    dataset = open_data(spec, augment)
    assert isinstance(dataset, ImageDataset)
    if like is not None:
        dataset.statistics = like.statistics
    given = {
        "run": {"data": spec},
        "train": {"augment": augment, "batch_size": batch_size},
        "loading": {"loaders": loaders},
    }
    settings, cpu = resolve([("", given)]), torch.device("cpu")
    feed = open_feed(
        settings, dataset, server, own_data=False, samples=batch_size, device=cpu, worker=0
    )
    assert isinstance(feed, LoaderFeed)
    return dataset, feed


def _measure(options: dict[str, Any], loaders: int, groups: ProcessGroups) -> Iterator[Row]:
    size, batch_size = options["size"], options["batch_size"]
    feeds, cases = [], []
    for name in ("prepared", "imagefolder"):
        dataset, feed = _open(options, name, loaders)
        feeds.append(feed)
        batches = _batches(dataset.train_size, batch_size, 4 * loaders)
        cases.append(_our_case(name, feed, batches))
    if "torch" in options["vs"]:
        cases.append(_torch_case(_torch_loader(options, dataset, loaders, batches)))
    for case in cases:
        case.samples = batch_size * 4 * loaders
    group = f"{loaders} loader{'s' if loaders != 1 else ''}, {size} x {size} pixels"
    yield from measure(group, cases, groups.workers, options["seconds"])
    for feed in feeds:
        feed.close()


def _measure_startup(options: dict[str, Any], loaders: int, starts: int) -> Iterator[Row]:
    """Measure the time to the first batch and the memory use of each kind of loader."""
    batch_size, size = options["batch_size"], options["size"]
    known = open_data(f"prepared:{options['prepared']},size={size}", "none")
    assert isinstance(known, ImageDataset)
    _ = known.statistics
    batches = _batches(known.train_size, batch_size, 4 * loaders)
    names = ["prepared", "imagefolder", _OWN_MEAN, *options["vs"]]
    first: dict[str, list[float]] = {name: [] for name in names}
    later: dict[str, list[float]] = {name: [] for name in names if name != _OWN_MEAN}
    memory = {}
    for name in names * starts:
        others, begun = psutil.Process().children(recursive=True), time.perf_counter()
        if name == "torch":
            loader = _torch_loader(options, known, loaders, batches)
            _read(next(iter(loader))[0])
            ahead = (loader.prefetch_factor or 0) * loaders * batch_size * 3 * size * size * 4
            case = _torch_case(loader)
        else:
            _, feed = _open(options, name, loaders, known if name == "imagefolder" else None)
            _read(feed.load(SampleRequest("train", 0, batches[0])).inputs)
            ahead, case = len(feed.pool.memory), _our_case(name, feed, batches)
        first[name].append(time.perf_counter() - begun)
        if name in later:
            begun = time.perf_counter()
            case.run()
            later[name].append(time.perf_counter() - begun)
            memory[name] = {**_memory(others, options["prepared"]), "ahead_bytes": ahead}
        if name == "torch":
            # This stops the DataLoader's worker processes.
            del loader, case
        else:
            feed.close()
    group = f"{loaders} new loader{'s' if loaders != 1 else ''}"
    for name, times in first.items():
        yield _row(f"{group}, first batch", name, times, batch_size, kind="first")
    for name, times in later.items():
        samples = batch_size * len(batches)
        yield _row(f"{group}, memory", name, times, samples, kind="memory", **memory[name])


def _memory(others: list[psutil.Process], data: str) -> dict[str, int]:
    """Return the private memory of the largest loader process and the total PSS of all loaders.

    This excludes batch buffers, the memory-mapped `data` and the child processes in `others`.
    """
    private, total = 0, 0
    for process in set(psutil.Process().children(recursive=True)) - set(others):
        maps = [m for m in process.memory_maps() if not m.path.startswith((*_BATCHES, data))]
        total += sum(m.pss for m in maps)
        if not process.children():
            private = max(private, sum(m.private_clean + m.private_dirty for m in maps))
    return {"each_bytes": private, "all_bytes": total}


def _large_index(starts: int, parent: Path) -> Row:
    """Measure how long a fresh process takes to open an ImageNet-sized prepared dataset."""
    with TemporaryDirectory(dir=parent) as folder:
        loader_index.write_index(Path(folder))
        command = [sys.executable, "-m", loader_index.__name__, folder]
        found = [subprocess.check_output(command).split() for _ in range(starts)]
    times, grown = [float(one[0]) for one in found], max(int(one[1]) for one in found)
    images = sum(loader_index.IMAGES.values())
    details = {"images": images, "shards": len(loader_index.IMAGES), "resident_bytes": grown}
    return _row(f"{images:,} images, opening", "prepared", times, images, kind="index", **details)


def _row(group: str, name: str, times: list[float], samples: int, **details: Any) -> Row:
    low, middle, high = quartiles(times)
    return DetailedRow(group, name, 1, middle, (low, high), 0, samples / middle, {}, None, details)


def _batches(images: int, size: int, count: int) -> list[Indices]:
    """Return the sample indices of `count` batches, in random order."""
    random = np.random.default_rng(0)
    repeats = -(-count * size // images)
    order = np.concatenate([random.permutation(images) for _ in range(repeats)])
    return list(order[: count * size].reshape(count, size))


def _our_case(name: str, feed: Feed, batches: Sequence[Indices]) -> Case:
    epoch = 1

    def run() -> None:
        nonlocal epoch
        # Requests are identified by epoch and samples, so use new epochs to avoid reusing batches.
        requests = [
            SampleRequest("train", epoch + number, indices)
            for number, indices in enumerate(batches)
        ]
        epoch += len(batches)
        for number, request in enumerate(requests, 1):
            batch = feed.load(request)
            feed.prefetch("train", requests[number:])
            _read(batch.inputs)

    return Case(name, run)


def _torch_loader(
    options: dict[str, Any], like: ImageDataset, loaders: int, batches: Sequence[Indices]
) -> DataLoader[Any]:
    return DataLoader(
        TorchFolder(Path(options["images"]), options["size"], like.mean, like.deviation),
        batch_sampler=[indices.tolist() for indices in batches],
        num_workers=loaders,
        persistent_workers=True,
        # Spawned workers watch their parent process and exit with it.
        multiprocessing_context="spawn",
    )


def _torch_case(loader: DataLoader[Any]) -> Case:
    def run() -> None:
        for inputs, _ in loader:
            _read(inputs)

    return Case("torch", run, peer=True)


def _read(inputs: torch.Tensor) -> None:
    """Touch every memory page of a batch, as training would."""
    inputs.reshape(-1)[::_FLOATS_PER_PAGE].sum().item()


class TorchFolder(TorchDataset[tuple[torch.Tensor, int]]):
    """A baseline PyTorch dataset that loads, normalizes and randomly flips JPEG training images.

    Args:
        mean, deviation: per channel, for values 0..255.
    """

    def __init__(
        self, folder: Path, size: int, mean: Sequence[float], deviation: Sequence[float]
    ) -> None:
        self._paths = sorted((folder / "train").glob("*/*"))
        classes = sorted({path.parent.name for path in self._paths})
        self._labels = [classes.index(path.parent.name) for path in self._paths]
        self._size = size
        self._mean = torch.tensor(mean)[:, None, None] / 255
        self._deviation = torch.tensor(deviation)[:, None, None] / 255

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        with Image.open(self._paths[index]) as file:
            image = ImageOps.fit(
                file.convert("RGB"), (self._size, self._size), Image.Resampling.BILINEAR
            )
        if torch.rand(1) < 0.5:
            image = ImageOps.mirror(image)
        pixels = torch.from_numpy(np.array(image)).permute(2, 0, 1).contiguous()
        inputs = pixels.to(torch.float32).div(255).sub_(self._mean).div_(self._deviation)
        return inputs, self._labels[index]


if __name__ == "__main__":
    run_worker(bench)
