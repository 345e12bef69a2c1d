"""Handle remote workers' lookups of paths that `.arignoteignore` excludes.

An excluded file is never sent, but remote workers may write under excluded paths. Those files are
copied back to the same path (`reconcile.decide_excluded`) after the local file is backed up.
Excluded directories are not scanned, so `Endpoint.discover` tracks a path once a worker uses it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from arignote.ssh.disk import ignore
from arignote.ssh.disk.changes import FOLDER, Change
from arignote.ssh.disk.lazy import SUFFIXES
from arignote.ssh.disk.listing import ancestors, files_at, is_cache, is_plain, parent_of
from arignote.ssh.disk.presence import is_significant_name
from arignote.ssh.sync.broker import Broker
from arignote.ssh.worker.protocol import Access

_NUMBERED_SAVE = re.compile(r"(checkpoint|ckpt|epoch|step).?\d", re.IGNORECASE)
_MOST_NAMES = 20_000


def look_up(broker: Broker, disk: int, path: str, access: Access) -> list[str]:
    """Return the excluded paths that a remote worker would have found on the local host.

    If there are none, the excluded directories that lead to `path` are created on the remote host,
    without their files. Often only rank 0 creates an output directory, and then all ranks write
    into it.
    """
    root, folders = broker.home.root, [path, *ancestors(path)]
    if not ignore.is_active() or (path and not is_plain(path)):
        return []
    if any(is_cache(root / folder) for folder in folders if folder):
        return []

    def is_missing(file: str) -> bool:
        return broker.heads.get(file, Change(file)).disk != disk

    candidates = () if access is Access.WRITE else _candidates(root, path, access)
    if hidden := [one for one in candidates if any(map(is_missing, files_at(root, one)))]:
        return sorted(hidden)
    with broker.changed:
        for folder in filter(broker.home.excludes, folders):
            broker.home.discover(folder)
            is_needed = (disk, folder) not in broker.excluded_on_mirrors
            if is_needed and broker.head(folder).content_id == FOLDER:
                broker.excluded_on_mirrors.add((disk, folder))
                broker.assign(disk, folder)
                broker.changed.notify_all()
    return []


def _candidates(root: Path, path: str, access: Access) -> Iterator[str]:
    """Yield the existing excluded paths that affect a lookup."""
    whole = root / path
    if path and ignore.excludes_target(whole):
        # If the path is missing, check its directory now, because a worker that probes for many
        # missing checkpoints is soon rate-limited.
        yield from [path] if os.path.lexists(whole) else _in(root, parent_of(path), all_kinds=False)
    elif access is Access.LIST:
        # Libraries list the working directory in every run, so only checkpoints count there.
        yield from _in(root, path and f"{path}/", all_kinds=bool(path))
    elif access is Access.MOVE and path:
        below = (entry.path for entry in ignore.entries_below(str(whole)))
        yield from (os.path.relpath(one, root) for one in below if ignore.excludes(one))


def _in(root: Path, folder: str, *, all_kinds: bool) -> list[str]:
    names = []
    with suppress(OSError), os.scandir(root / folder) as entries:
        names = [
            entry.name for entry in islice(entries, _MOST_NAMES) if is_significant_name(entry.name)
        ]
    names = [n for n in names if all_kinds or n.endswith(SUFFIXES) or _NUMBERED_SAVE.search(n)]
    return [folder + name for name in ignore.excluded_in(f"{root}/{folder}", names)]
