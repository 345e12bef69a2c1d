"""Prevent a script from resuming from a checkpoint whose shards come from different saves.

This can happen if the workers overwrite their shards in place and one host's newest shard never
fully arrives. On a single disk, that shard would be corrupt and fail to load. Here, its older
version is intact, so we record it in `.arignote/lagging.json` and do not start while it exists.
"""

from __future__ import annotations

import glob
import json
import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError
from arignote.ssh.disk.backups import make_folder, remove_empty_folders
from arignote.ssh.disk.listing import OURS, Entry, Type, entry_at
from arignote.ssh.disk.original import Original
from arignote.ssh.disk.tree import Tree, totals, unpacked

_RECORD = f"{OURS}/lagging.json"
_NUMBER = re.compile(
    r"(?:step|epoch|iter|iteration|version|fold|seed)[-_=]?\d+|checkpoint-\d+/|(?P<rank>\d+)",
    re.IGNORECASE,
)
"""Only a number in the `rank` group may be a rank. The other numbers identify the checkpoint."""
_SHARD = re.compile(
    r"(rank|shard|worker|proc|states?)[-_]?\d|\.(pth?|ckpt|safetensors|distcp|bin|pkl|pth?\.tar)$"
)
_MOST_IN_FOLDER = 2048
"""A directory with more entries than this is assumed to hold training samples."""
_TEXTS = (".log", ".txt", ".csv", ".tsv", ".jsonl", ".out")


def _pattern(path: str) -> str:
    """Return a glob pattern that matches all shards of the checkpoint that `path` belongs to."""
    return _NUMBER.sub(lambda number: "*" if number["rank"] else number[0], glob.escape(path))


def in_tree(tree: Tree) -> dict[str, Entry]:
    """Return the files that may be shards of checkpoints."""
    entries = unpacked(
        tree, (f for f, packed in tree.items() if totals(packed)[0] <= _MOST_IN_FOLDER)
    )
    return {
        path: entry
        for path, entry in entries.items()
        if entry.type == Type.FILE and may_be_shard(path)
    }


def may_be_shard(path: str) -> bool:
    """Return whether a file is named like one worker's shard of a checkpoint."""
    has_rank = any(number["rank"] for number in _NUMBER.finditer(path))
    return has_rank and _SHARD.search(path) is not None and not path.endswith(_TEXTS)


def of_other_ranks(path: str, own: Collection[int], others: Collection[int]) -> Iterator[str]:
    """Given the `path` of one rank's checkpoint shard, yield the paths of other ranks' shards.

    Each number in `path` that is a rank in `own` is replaced with each rank in `others`.
    """
    for number in _NUMBER.finditer(path):
        for rank in others if number["rank"] and int(number[0]) in own else ():
            yield f"{path[: number.start()]}{rank:0{len(number[0])}}{path[number.end() :]}"


def is_nearer(time_ns: int, first_ns: int, second_ns: int) -> bool:
    """Return whether `time_ns` is closer to `first_ns` than to `second_ns`."""
    return abs(time_ns - first_ns) < abs(time_ns - second_ns)


def note(original: Original, lagging: Mapping[str, tuple[str, int]]) -> None:
    """Record the shards that are older than the other shards of their checkpoint.

    Args:
        lagging: for each path, the host and the mtime of the version that did not arrive.
    """
    root, prefix, found = original.root, original.prefix, {}
    for path, (host, new_ns) in lagging.items():
        if path.endswith(_TEXTS) or not (old := entry_at(root, path)) or old.mtime_ns >= new_ns:
            continue
        for other in glob.iglob(_pattern(path), root_dir=root):  # noqa: PTH207
            is_alike = _pattern(other) == _pattern(path) and original.scope.covers(other)
            entry = entry_at(root, other) if is_alike else None
            if entry and is_nearer(entry.mtime_ns, new_ns, old.mtime_ns):
                found[prefix + path] = [old.mtime_ns, host, prefix + other]
    if found:
        make_folder(original.working / OURS)
        (original.working / _RECORD).write_text(json.dumps(_read(original.working) | found))


def lagging_in(root: Path) -> Iterator[tuple[str, str, str]]:
    """Yield (path, host, newer shard) for each recorded outdated shard that still exists."""
    for path, (time_ns, host, other) in _read(root).items():
        entry = entry_at((root / path).parent, Path(path).name)
        if entry and entry.mtime_ns == time_ns and os.path.lexists(root / other):
            yield path, host, other


def check(root: Path) -> None:
    """Raise a UserError if a checkpoint is known to mix shards from different saves."""
    for path, host, other in lagging_in(root):
        raise UserError(
            f"the checkpoint shard {path} is from an earlier save than {other}, because the run "
            f"was interrupted on {host}. Move the checkpoint out of the way, or delete {_RECORD} "
            "to use the checkpoint anyway."
        )
    with suppress(OSError):
        (root / _RECORD).unlink()
        remove_empty_folders(root / OURS)


def _read(root: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((root / _RECORD).read_bytes()))
    return {}
