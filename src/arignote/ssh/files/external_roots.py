"""An external root is a folder outside the working folder, or some of its files."""

from __future__ import annotations

import hashlib
import os
import stat
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk import privacy, tree
from arignote.ssh.disk.amount import Amount
from arignote.ssh.disk.listing import Type, parent_of
from arignote.ssh.disk.staging import digest_at
from arignote.ssh.disk.tree import Scan, Tree

_MOST_ROOTS = 16
_COUNT_SECONDS = 10.0
"""A listing that serves no copy ends after this time."""


class ExternalRoot:
    """The files and folders at these `paths`, and the folder `root` that has them all."""

    def __init__(self, paths: Iterable[Path], root: Path) -> None:
        self.paths, self.root = dict.fromkeys(paths), root

    def __str__(self) -> str:
        if len(self.paths) == 1:
            return str(next(iter(self.paths)))
        return f"{self.root} ({len(self.paths):,} paths in it)"

    def covers(self, path: Path) -> bool:
        """Return whether a path is one of ours, or lies in one."""
        return any(ancestor in self.paths for ancestor in (path, *path.parents))


def one_root(paths: Sequence[Path]) -> ExternalRoot:
    """Return the smallest root with these paths, none of which lies in another."""
    is_whole = len(paths) == 1 and paths[0].is_dir()
    return ExternalRoot(
        paths, Path(os.path.commonpath([p if is_whole else p.parent for p in paths]))
    )


def roots_for(paths: Collection[Path]) -> list[ExternalRoot]:
    """Return one root for each folder, and one for the files of a folder; outer ones first."""
    folders = {path for path in paths if path.is_dir()}
    files = defaultdict(list)
    for path in paths:
        if path not in folders:
            files[path.parent].append(path)
    found = [ExternalRoot([path], path) for path in folders]
    found += [ExternalRoot(some, parent) for parent, some in files.items()]
    if len(found) > _MOST_ROOTS:
        # Each root costs several round trips, and a subset of a data set may be many links.
        outer = [path for path in paths if folders.isdisjoint(path.parents)]
        return [one_root(outer)]
    return sorted(found, key=lambda external: external.root)


class ExternalScan(Scan):
    """Lists a root through the filter. A symlink that leaves it stands for its target."""

    def __init__(self, external: ExternalRoot) -> None:
        super().__init__(external.root, is_filtered=True)
        self._only: dict[str, dict[str, None]] = defaultdict(dict)
        """The names in the folders that are not listed whole."""
        for path in external.paths:
            parts = path.relative_to(self.root).parts
            for depth, name in enumerate(parts):
                self._only["".join(f"{part}/" for part in parts[:depth])][name] = None

    def _read(self, folder: str) -> tuple[list[str], list[bytes]]:
        if folder in self._only:
            rows = {}
            for name in self._only[folder]:
                with suppress(OSError):
                    rows[name] = tree.row_of((self.root / folder / name).lstat())
        else:
            rows = dict(zip(*super()._read(folder), strict=True))
        for name in [name for name, row in rows.items() if stat.S_ISLNK(row[1] << 8)]:
            with suppress(OSError):
                real = Path(os.path.realpath(self.root / folder / name, strict=True))
                if why := privacy.why_never(real):
                    self.left_out[folder + name] = why
                    del rows[name]
                elif self._must_follow(folder, real):
                    rows[name] = tree.row_of(real.stat())
        return list(rows), list(rows.values())

    def _must_follow(self, folder: str, real: Path) -> bool:
        above = [self.root / folder]
        while folder:
            above.append(self.root / (folder := parent_of(folder[:-1])))
        resolved = [folder.resolve() for folder in above]
        if resolved[0].is_relative_to(Path.cwd()) and not self.root.is_relative_to(Path.cwd()):
            return False  # In the working folder, another host may have made the link.
        if any(folder.is_relative_to(real) for folder in resolved):
            return False  # The listing would never end.
        return bool(self._only) or resolved != above or not real.is_relative_to(self.root)


def measure(scan: Scan, most_gb: float) -> tuple[Amount, Tree | None]:
    """Return the amount of an external root, and its tree unless it needs more than `most_gb`."""
    amount, deadline = Amount(0, 0, is_whole=True), time.monotonic() + _COUNT_SECONDS
    found: Tree | None = {} if most_gb else None
    for folder, packed in scan.folders():
        if found is None and time.monotonic() > deadline:
            return amount._replace(is_whole=False), None
        sizes = tree.sizes_of_files(packed)
        amount = Amount(amount.files + len(sizes), amount.size + sum(sizes), is_whole=True)
        if found is not None:
            found[folder] = packed
            found = found if amount.needs_gb() <= most_gb else None
    return amount, found


def fingerprint(paths: Sequence[str], *, reads: bool) -> str:
    """Return a digest of the files at these paths, with their contents or else their times."""
    external = one_root([*map(Path, paths)])
    found = dict(ExternalScan(external).folders())
    facts = [
        (path, digest_at((external.root / path).resolve()) if reads else entry.mtime_ns)
        for path, entry in sorted(tree.unpacked(found, found).items())
        if entry.type == Type.FILE
    ]
    return hashlib.sha256(ascii(facts).encode()).hexdigest()
