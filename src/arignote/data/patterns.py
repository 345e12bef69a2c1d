"""Expand the file patterns of sharded datasets, such as `train-{000..012}.tar`."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterator
from pathlib import Path

from arignote.base.errors import DataError
from arignote.base.files import user_path
from arignote.data.base import Split
from arignote.data.folders import FIRST_VALIDATION_NAMES, VALIDATION_NAMES

_RANGE = re.compile(r"\{(\d{1,9})\.\.(\d{1,9})\}")


def split_files(train: str, validation: str, reader: int = 2) -> dict[Split, list[str]]:
    """Return the training and validation files that match the given patterns.

    Args:
        validation: if empty, the pattern is derived from `train`. The last "train" in the file or
            directory name becomes a name such as val or test, and numeric ranges become `*`.

    Raises:
        DataError: a file is missing, or a pattern matches none.
    """
    files = _match(train)
    if validation:
        return {"train": files, "validation": _match(user_path(validation))}
    path = Path(train)
    before, found, after = str(Path(path.parent.name, path.name)).rpartition("train")
    if not found:
        raise DataError(
            f"cannot infer the names of the validation files, because {train} does not have "
            "'train' in its name. Add validation=PATTERN to specify them."
        )
    patterns = [
        str(path.parent.parent / _RANGE.sub("*", before + name + after))
        for name in (VALIDATION_NAMES if reader > 1 else FIRST_VALIDATION_NAMES)
    ]
    for pattern in patterns:
        if others := find_files(pattern):
            return {"train": files, "validation": others}
    raise DataError(
        f"no validation files match {patterns[0]} or the same pattern with 'test'. Add "
        "validation=PATTERN to specify them."
    )


def named(files: list[str]) -> str:
    """Summarize a list of files for a message, as in "train-0.tar and 12 more"."""
    return files[0] + (f" and {len(files) - 1:,} more" if len(files) > 1 else "")


def find_files(pattern: str) -> list[str]:
    """Return the sorted files that match `pattern`, in which `*` is the only wildcard."""
    names = glob.glob(glob.escape(pattern).replace("[*]", "*"))  # noqa: PTH207 - Path has no escape
    return sorted(name for name in names if Path(name).is_file())


def _match(pattern: str) -> list[str]:
    """Return the files that match `pattern`. Every number in a range must match a file."""
    files = []
    for name in _expand(pattern):
        if not (found := find_files(name)):
            raise DataError(f"no file matches {name}. Check the path.")
        files += found
    return files


def _expand(pattern: str) -> Iterator[str]:
    """Expand numeric ranges such as `{000..012}` like shell brace expansion, with zero padding."""
    if not (found := _RANGE.search(pattern)):
        yield pattern
        return
    first, last = found.groups()
    if int(first) > int(last):
        raise DataError(
            f"the range in {pattern} is in descending order. Write {{{last}..{first}}} instead."
        )
    padded = any(len(number) > 1 and number.startswith("0") for number in (first, last))
    width = max(len(first), len(last)) if padded else 1
    for number in range(int(first), int(last) + 1):
        yield from _expand(f"{pattern[: found.start()]}{number:0{width}}{pattern[found.end() :]}")
