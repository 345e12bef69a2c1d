"""The `arignote prepare` command, which decodes images once into memory-mappable arrays."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from arignote.base.files import for_shell
from arignote.base.limits import within_cpu_quota
from arignote.cli.options import combined

if TYPE_CHECKING:
    from arignote.data.encoded import EncodedSplits

_SHOWN = 20
_VAL_SHARE = 0.1

class_from_name_option = click.option(
    "--class-from-name",
    is_flag=True,
    help="Take each image's class from its file name (CLASS_*.jpg) instead of its directory.",
)

naming_options = combined(
    class_from_name_option,
    click.option(
        "--val-share",
        type=click.FloatRange(0, 1, min_open=True, max_open=True),
        help=(
            "Fraction of the images to hold out for validation, chosen by a hash of the file "
            f"names.  [default with --class-from-name: {_VAL_SHARE}]"
        ),
    ),
)
"""Options for images that are not sorted into one directory per class."""


def source_of(
    path: Path, class_from_name: bool, val_share: float | None, reader: int = 2
) -> EncodedSplits:
    """Open the images in a directory or tar archive, split into training and validation sets.

    Raises:
        UserError: the options do not match the source's layout, or no images were found.
    """
    from arignote.data.sources import open_source

    share = val_share or (_VAL_SHARE if class_from_name else None)
    return open_source(path, val_share=share, class_from_name=class_from_name, reader=reader)


@click.command(context_settings={"show_default": True})
@click.argument("src")
@click.argument("out")
@click.option(
    "--size",
    type=click.IntRange(1, 8192),
    default=256,
    help="Width and height of the stored images, in pixels.",
)
@click.option(
    "--workers",
    type=click.IntRange(min=1),
    help="Number of decoding threads.  [default: number of CPU cores]",
)
@naming_options
@click.option("--skip-bad", is_flag=True, help="Skip files that are not valid, complete images.")
@click.option(
    "--force", is_flag=True, help="Start over if OUT already contains a prepared dataset."
)
def prepare(
    src: str,
    out: str,
    size: int,
    workers: int | None,
    class_from_name: bool,
    val_share: float | None,
    skip_bad: bool,
    force: bool,
) -> None:
    """Decode an image dataset once for faster loading.

    This command reads the images in SRC and writes them to OUT. You can then train on them with
    --data prepared:OUT.

    SRC is a directory that contains train/CLASS/*.jpg and val/CLASS/*.jpg, a tar archive of such a
    directory, or a directory that contains the ImageNet archives. If the command is interrupted,
    run it again to continue where it stopped.
    """
    from arignote.data.prepared import is_done_in_format_1, stored_reader
    from arignote.data.prepared import prepare as run
    from arignote.data.prepared_folder import remove_prepared, write_checksums

    # Finish an interrupted dataset with the same reader version that started it.
    reader = 2 if force else stored_reader(Path(out))
    source = source_of(Path(src), class_from_name, val_share, reader)
    if force:
        remove_prepared(Path(out))
    if is_done_in_format_1(source, Path(out), size):
        click.echo(
            f"the dataset in {out} was prepared by an earlier version of Arignote. It already has "
            "the requested image size and the same classes and number of images as the source, so "
            "it was left unchanged. If the source images have changed, add --force to prepare it "
            "again."
        )
        return
    click.echo(source.describe())
    images = sum(map(len, source.files.values()))
    with click.progressbar(length=images, label=f"decoding {images:,} images") as bar:
        skipped = run(
            source,
            Path(out),
            size=size,
            workers=workers or within_cpu_quota(len(os.sched_getaffinity(0))),
            skip_bad=skip_bad,
            advance=bar.update,
        )
    write_checksums(Path(out))
    for name in skipped[:_SHOWN]:
        click.echo(f"skipped {name}")
    click.echo(
        f"{out}: {images - len(skipped):,} images of {size}x{size}, {len(source.classes):,} classes"
        + (f", {len(skipped):,} files skipped" if skipped else "")
    )
    click.echo(f"to train on this dataset, pass --data {for_shell(f'prepared:{out}')}")
