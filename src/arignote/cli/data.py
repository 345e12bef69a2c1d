"""The `arignote data` commands (`info`, `verify` and `mean`), which inspect an image dataset."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from arignote.base.errors import DataError, UserError
from arignote.cli.prepare import naming_options, source_of

_folder = click.argument("folder", metavar="DIR", type=click.Path(exists=True, path_type=Path))


@click.group(short_help="Inspect a prepared dataset.")
def data() -> None:
    """Inspect a dataset that was created by `arignote prepare`."""


@data.command()
@_folder
def info(folder: Path) -> None:
    """Summarize a prepared dataset.

    The summary shows what DIR contains, and the mean and standard deviation that are used to
    normalize the images during training.
    """
    from arignote.data.prepared_folder import read_mark

    dataset = _open(folder)
    if index := read_mark(folder, "index.json"):
        size, names = index["size"], list(index["skipped"])
    else:
        size, progress = _stored_images(folder).shape[1], read_mark(folder, "prepare.json") or {}
        skipped = {split: progress.get(split, {}).get("skipped", ()) for split in ("train", "val")}
        names = [f"file {number} of {split}" for split in skipped for number in skipped[split]]
    classes = dataset.classes
    click.echo(f"training    {dataset.train_size:,} images")
    click.echo(f"validation  {dataset.validation_size:,} images")
    more = ", ..." if len(classes) > 5 else ""
    click.echo(f"classes     {len(classes):,}: {', '.join(classes[:5])}{more}")
    click.echo(f"size        {size}x{size}")
    click.echo(f"bytes       {(dataset.train_size + dataset.validation_size) * size * size * 3:,}")
    _echo_statistics(dataset.mean, dataset.deviation)
    click.echo(f"skipped     {len(names):,} files")
    for name in names:
        click.echo(f"            {name}")


@data.command()
@_folder
def verify(folder: Path) -> None:
    """Check all files in DIR against their checksums."""
    from arignote.data.prepared_folder import damages, read_checksums

    checksums = read_checksums(folder)
    found = list(damages(folder, checksums))
    for line in found:
        click.echo(line)
    if found:
        raise DataError(
            f"{len(found):,} of {len(checksums):,} files in {folder} are corrupted. Copy them "
            "again from the original dataset, or recreate the dataset with `arignote prepare "
            "--force`."
        )
    click.echo(f"{folder}: all {len(checksums):,} files match their checksums")


@data.command()
@_folder
@naming_options
def mean(folder: Path, class_from_name: bool, val_share: float | None) -> None:
    """Compute the per-channel mean and standard deviation.

    The statistics cover all pixels of the training images, on a scale from 0 to 255. DIR is either
    a prepared dataset or any source that `arignote prepare` can read. Source images are measured at
    their original size.
    """
    from arignote.data.decode import decode
    from arignote.data.prepared_folder import exact_statistics, is_prepared, read_mark

    if not is_prepared(folder):
        files = source_of(folder, class_from_name, val_share).files["train"]
        images = (decode(files.read(i), files.name(i), None) for i in range(len(files)))
        _echo_statistics(*exact_statistics(images))
        return
    if class_from_name or val_share:
        raise UserError(
            f"{folder} is already a prepared dataset, so --class-from-name and --val-share do not "
            "apply. Remove these options."
        )
    _open(folder)  # Raises a descriptive error if the dataset is invalid.
    if index := read_mark(folder, "index.json"):
        _echo_statistics(index["mean"], index["deviation"])
    else:
        _echo_statistics(*exact_statistics(_stored_images(folder)))


def _open(folder: Path) -> Any:
    from arignote.config.spec import Spec
    from arignote.data.prepared import Prepared
    from arignote.data.prepared_folder import is_prepared

    if not is_prepared(folder):
        raise DataError(
            f"{folder} is not a prepared dataset. Pass a directory that was created by `arignote "
            "prepare`."
        )
    return Prepared.open(Spec("prepared", (str(folder),)), augment="none")


def _stored_images(folder: Path) -> Any:
    import numpy as np

    return np.load(folder / "x_train.npy", mmap_mode="r")


def _echo_statistics(mean: Sequence[float], deviation: Sequence[float]) -> None:
    click.echo(f"mean        {' '.join(f'{value:.4f}' for value in mean)}")
    click.echo(f"deviation   {' '.join(f'{value:.4f}' for value in deviation)}")
