"""`arignote bench loader`: compare our loaders with torch's DataLoader.

prepared     the output of `arignote prepare`: random crops of stored pixels, mirrored
imagefolder  JPEG files, decoded for every batch, mirrored
torch        the same files with a torch Dataset that uses Pillow, like torchvision's transforms

A run starts without prefetched batches and ends when the last batch has arrived, so no case
benefits from work outside the measured time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageOps
from torch.utils.data import DataLoader
from torch.utils.data import Dataset as TorchDataset

from arignote.bench.harness import Case, Row, measure, run_worker
from arignote.comm.process_groups import ProcessGroups
from arignote.config.load import resolve
from arignote.config.settings import Settings
from arignote.data.base import open_data
from arignote.data.images import ImageDataset
from arignote.data.sharding import Indices
from arignote.loading.pool import SampleRequest, ServerProcess
from arignote.trainer.feed import Feed, open_feed

_FLOATS_PER_PAGE = 4096 // 4


def bench(options: dict[str, Any], settings: Settings, groups: ProcessGroups) -> Iterator[Row]:
    """Measure all three data sets, which contain the same images, with each number of loaders."""
    for loaders in options["loaders"]:
        yield from _measure(options, loaders, groups)


def _measure(options: dict[str, Any], loaders: int, groups: ProcessGroups) -> Iterator[Row]:
    size, batch_size = options["size"], options["batch_size"]
    images, prepared = Path(options["images"]), Path(options["prepared"])
    specs = {
        "prepared": (f"prepared:{prepared},size={size}", "crop+mirror"),
        "imagefolder": (f"imagefolder:{images},size={size},keep=false", "mirror"),
    }
    feeds, cases = [], []
    for name, (spec, augment) in specs.items():
        # Before opening the data set, while this process is still small and quick to fork.
        server = ServerProcess()
        dataset = open_data(spec, augment)
        assert isinstance(dataset, ImageDataset)
        given = {
            "run": {"data": spec},
            "train": {"augment": augment, "batch_size": batch_size},
            "loading": {"loaders": loaders},
        }
        feeds.append(
            open_feed(
                resolve([("", given)]),
                dataset,
                server,
                own_data=False,
                samples=batch_size,
                device=torch.device("cpu"),
                worker=0,
            )
        )
        batches = _batches(dataset.train_size, batch_size, 4 * loaders)
        cases.append(_our_case(name, feeds[-1], batches))
    if "torch" in options["vs"]:
        torch_folder = TorchFolder(images, size, dataset.mean, dataset.deviation)
        cases.append(_torch_case(torch_folder, loaders, batches))
    for case in cases:
        case.samples = batch_size * 4 * loaders
    group = f"{loaders} loader{'s' * (loaders != 1)}, {size} x {size} pixels"
    yield from measure(group, cases, groups.workers, options["seconds"])
    for feed in feeds:
        feed.close()


def _batches(images: int, size: int, count: int) -> list[Indices]:
    """The samples of `count` batches, in random order."""
    random = np.random.default_rng(0)
    repeats = -(-count * size // images)
    order = np.concatenate([random.permutation(images) for _ in range(repeats)])
    return list(order[: count * size].reshape(count, size))


def _our_case(name: str, feed: Feed, batches: Sequence[Indices]) -> Case:
    epoch = 0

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


def _torch_case(dataset: TorchFolder, loaders: int, batches: Sequence[Indices]) -> Case:
    loader = DataLoader(
        dataset,
        batch_sampler=[indices.tolist() for indices in batches],
        num_workers=loaders,
        persistent_workers=True,
        # Such workers watch their parent process and exit with it.
        multiprocessing_context="spawn",
    )

    def run() -> None:
        for inputs, _ in loader:
            _read(inputs)

    return Case("torch", run, peer=True)


def _read(inputs: torch.Tensor) -> None:
    """Touch every page of a batch, as training on it would."""
    inputs.reshape(-1)[::_FLOATS_PER_PAGE].sum().item()


class TorchFolder(TorchDataset[tuple[torch.Tensor, int]]):
    """Images in FOLDER/train/CLASS as (3, size, size) float32, normalized and randomly mirrored.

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
