"""When we do not copy the working folder."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from arignote.base.errors import UserError
from arignote.ssh.files.tree import Scan, Tree, totals

NO_COPY = "to run in the same path on all hosts without a copy, add --set launch.copy_gb=0"
_FILES_PER_GB = 50_000
_PATH = re.compile(r"(?:^|(?<=[=,:\s\"'\[@]))/")
"""Where an absolute path may begin in an argument."""
_PATH_END = re.compile(r"[,:\s\"'\]]|$")


def check_folder(root: Path, words: Sequence[str], host: str) -> None:
    """Raise a UserError if a copy of this folder would be too much, or would not be used."""
    if Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(root):  # noqa: PTH111
        raise UserError(
            f"{host} does not share {root}, and we copy no home folder: move the script to a "
            f"folder of its own; {NO_COPY}"
        )
    for word in words:
        if _points_into(word, root):
            raise UserError(
                f"the argument {word!r} points into this folder, whose copy on {host} has another "
                f"path: write a relative path; {NO_COPY}"
            )


def _points_into(word: str, root: Path) -> bool:
    for start in _PATH.finditer(word):
        for end in _PATH_END.finditer(word, start.end()):
            if Path(os.path.realpath(word[start.start() : end.start()])).is_relative_to(root):
                return True
    return False


def paths_outside(root: Path, arguments: Sequence[str]) -> list[str]:
    """Return the arguments, also the values in `a=b`, that name an existing path outside."""
    paths = dict.fromkeys(one for word in arguments for one in (word, word.partition("=")[2]))
    found = filter(os.path.exists, paths)
    return [one for one in found if not Path(os.path.realpath(one)).is_relative_to(root)]


def list_within(scan: Scan, most_gb: float, host: str) -> Tree:
    """Return the tree of the user's folder; raise a UserError as soon as it is too large."""
    found, count, size, most_files = {}, 0, 0, max(1.0, most_gb) * _FILES_PER_GB
    for folder, packed in scan.folders():
        found[folder] = packed
        more, more_bytes, _ = totals(packed)
        count, size = count + more, size + more_bytes
        if size > most_gb * 1e9 or count > most_files:
            amount = f"{most_gb:g} GB" if size > most_gb * 1e9 else f"{most_files:,.0f} files"
            raise UserError(
                f"{host} does not share {scan.root}, which has more than {amount}: move data out "
                f"of it, or allow more with --set launch.copy_gb={10 * max(1.0, most_gb):g}; "
                f"{NO_COPY}"
            )
    return found
