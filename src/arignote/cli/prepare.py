"""`arignote prepare SRC OUT`: decode images once, into arrays that training maps into memory."""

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
    "--class-from-name", is_flag=True, help="There are no class folders: names are CLASS_*.jpg."
)

naming_options = combined(
    class_from_name_option,
    click.option(
        "--val-share",
        type=click.FloatRange(0, 1, min_open=True, max_open=True),
        help="Set this fraction aside for validation, chosen by a hash of the names.  "
        f"[default with --class-from-name: {_VAL_SHARE}]",
    ),
)
"""These options are for images without class folders."""


def source_of(
    path: Path, class_from_name: bool, val_share: float | None, reader: int = 2
) -> EncodedSplits:
    """The image files in a folder or a tar, as those options say.

    Raises:
        UserError: the options do not fit, or there are no such images.
    """
    from arignote.data.sources import open_source

    share = val_share or (_VAL_SHARE if class_from_name else None)
    return open_source(path, val_share=share, class_from_name=class_from_name, reader=reader)


@click.command(context_settings={"show_default": True})
@click.argument("src")
@click.argument("out")
@click.option(
    "--size", type=click.IntRange(1, 8192), default=256, help="Pixels a side of what is stored."
)
@click.option(
    "--workers", type=click.IntRange(min=1), help="Threads that decode.  [default: cores]"
)
@naming_options
@click.option("--skip-bad", is_flag=True, help="Leave out files that hold no whole image.")
@click.option("--force", is_flag=True, help="Start again if OUT holds prepared data.")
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
    """Decode the images of SRC once, for --data prepared:OUT.

    SRC is a folder with train/CLASS/*.jpg and val/CLASS/*.jpg, a tar of such a folder, or a folder
    with ImageNet's archives. After an interruption the same command continues.
    """
    from arignote.data.prepared import is_done_in_format_1, stored_reader
    from arignote.data.prepared import prepare as run
    from arignote.data.prepared_folder import remove_prepared, write_checksums

    # An interrupted folder is completed in the way in which it was begun.
    reader = 2 if force else stored_reader(Path(out))
    source = source_of(Path(src), class_from_name, val_share, reader)
    if force:
        remove_prepared(Path(out))
    if is_done_in_format_1(source, Path(out), size):
        click.echo(
            f"{out} stays as an earlier Arignote prepared it, because it has the same size, "
            "classes and number of images: if SRC holds other images, add --force"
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
    click.echo(f"train on them with --data {for_shell(f'prepared:{out}')}")
