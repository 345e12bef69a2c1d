"""Keep a script from resuming with shards of two different saves.

That could happen if the workers overwrite their shards in place, and one host's newest shard never
arrives whole. On one disk that shard would be damaged, and loading it would fail. Here its older
version is intact, so we note it in `.arignote/lagging.json`, and refuse to start while it is there.
"""

from __future__ import annotations

import glob
import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError
from arignote.ssh.disk.backups import make_folder, remove_empty_folders
from arignote.ssh.disk.listing import OURS, entry_at

_RECORD = f"{OURS}/lagging.json"
_DIGITS = re.compile(r"\d+")
_TEXTS = (".log", ".txt", ".csv", ".tsv", ".jsonl", ".out")


def _pattern(path: str) -> str:
    """Return what the paths of all shards of a checkpoint have in common."""
    return _DIGITS.sub("*", glob.escape(path))


def of_other_ranks(path: str, own: Collection[int], others: Collection[int]) -> Iterator[str]:
    """Yield the paths in which one of the `others` stands for one of the `own` ranks."""
    for number in _DIGITS.finditer(path):
        for rank in others if int(number[0]) in own else ():
            yield f"{path[: number.start()]}{rank:0{len(number[0])}}{path[number.end() :]}"


def is_nearer(time_ns: int, first_ns: int, second_ns: int) -> bool:
    """Return whether a file with this time belongs to the first of two saves."""
    return abs(time_ns - first_ns) < abs(time_ns - second_ns)


def note(root: Path, lagging: Mapping[str, tuple[str, int]]) -> None:
    """Record those files beside which another shard is newer.

    Args:
        lagging: for each path, the host and the time of the version that has not arrived.
    """
    found = {}
    for path, (host, new_ns) in lagging.items():
        if path.endswith(_TEXTS) or not (old := entry_at(root, path)) or old.mtime_ns >= new_ns:
            continue
        for other in glob.iglob(_pattern(path), root_dir=root):  # noqa: PTH207
            entry = entry_at(root, other) if _pattern(other) == _pattern(path) else None
            if entry and is_nearer(entry.mtime_ns, new_ns, old.mtime_ns):
                found[path] = [old.mtime_ns, host, other]
    if found:
        make_folder(root / OURS)
        (root / _RECORD).write_text(json.dumps(_read(root) | found))


def check(root: Path) -> None:
    """Raise a UserError if a recorded file is still in its place."""
    for path, (time_ns, host, other) in _read(root).items():
        if (entry := entry_at(root, path)) and entry.mtime_ns == time_ns and entry_at(root, other):
            raise UserError(
                f"{path} is of an earlier save than {other}, because {host} was interrupted: move "
                f"that checkpoint away, or delete {_RECORD} to use it as it is"
            )
    with suppress(OSError):
        (root / _RECORD).unlink()
        remove_empty_folders(root / OURS)


def _read(root: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((root / _RECORD).read_bytes()))
    return {}
