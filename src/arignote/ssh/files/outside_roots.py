"""Group and scan the user's paths that are outside the working directory.

An *outside root* is a directory that contains such paths and is copied to remote hosts as a unit. A
*sibling* is a file whose name starts with one of the paths, such as `run_best.pt` for `run`.
"""

from __future__ import annotations

import os
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.disk import ignore, privacy, tree
from arignote.ssh.disk.amount import Amount
from arignote.ssh.disk.lazy import lazy_in
from arignote.ssh.disk.listing import Listing, Type, entry_at, parent_of, stays_in_scope, target_of
from arignote.ssh.disk.tree import Scan, Tree
from arignote.ssh.files.argument_paths import is_folder, real_path
from arignote.ssh.files.mirror_store import mirrors_folder
from arignote.ssh.worker.scope import Scope, path_and_parents

_MOST_ROOTS = 16
COUNT_SECONDS = 10.0
"""The time limit for a scan that only counts or compares files, and does not lead to a copy."""


class OutsideRoot:
    """A group of `paths` outside the working directory that are copied together.

    The directory `root` contains all of them. A root that is mirrored is a parent of its paths, so
    that the run can create or replace them.

    Args:
        is_new: whether the paths do not exist yet.
        stems: the paths to which a script may append a suffix.
        others: other paths that the user passed, which never count as siblings of these paths.
        kept: the `--no-copy` paths, which are left out if they are inside these paths.
    """

    def __init__(
        self,
        paths: Iterable[Path],
        root: Path,
        stems: Collection[Path] = (),
        others: Iterable[Path] = (),
        kept: Iterable[Path] = (),
        *,
        is_new: bool = False,
    ) -> None:
        self.paths, self.root, self.is_new = dict.fromkeys(paths), root, is_new
        named, working = list(map(self.relative, self.paths)), Path.cwd()
        extended = [self.relative(path) for path in self.paths if path in stems]
        sibling_of = Scope(named, extended).sibling_of
        below = (self.relative(p) for p in (others if extended else ()) if p.is_relative_to(root))
        excluded = list(filter(sibling_of, below))
        excluded += [self.relative(path) for path in kept if root in path.parents]
        # The working directory is synchronized separately.
        if any(map(self.paths.__contains__, working.parents)):
            excluded.append(self.relative(working))
        elif working.is_relative_to(root):
            excluded += filter(None, [sibling_of(self.relative(working))])
        self.scope = Scope(named, extended, excluded)

    @property
    def whole(self) -> Path:
        """The path itself if the group has only one path, and otherwise the root directory."""
        return next(iter(self.paths)) if len(self.paths) == 1 else self.root

    def relative(self, path: Path) -> str:
        """Return `path` relative to the root directory, or "" for the root itself."""
        return "/".join(path.relative_to(self.root).parts)

    def covers(self, path: Path) -> bool:
        """Return whether `path` is one of this group's paths or is inside one of them."""
        return path.is_relative_to(self.root) and self.scope.covers(self.relative(path))

    def scan(self, before_reading: Callable[[str], None] | None = None) -> OutsideScan:
        """Return a new scan of this group's paths, excluding similarly named files next to them."""
        return OutsideScan(self.root, self.scope.without_siblings(), before_reading)


def one_root(paths: Sequence[Path]) -> OutsideRoot:
    """Group non-nested `paths` under the deepest directory that contains all of them."""
    is_whole = len(paths) == 1 and paths[0].is_dir()
    root = Path(os.path.commonpath([p if is_whole else p.parent for p in paths]))
    return OutsideRoot(paths, root)


def roots_for(
    paths: Collection[Path],
    stems: Collection[Path],
    others: Collection[Path],
    kept: Collection[Path] = (),
) -> list[OutsideRoot]:
    """Group paths for copying. Each directory is a group, and files are grouped by parent.

    Outer roots come first. If there would be too many roots, they are merged into one.
    """
    folders = {path for path in paths if path.is_dir()}
    files = defaultdict(list)
    for path in paths:
        if path not in folders:
            files[path.parent].append(path)
    groups = [([path], path.parent) for path in folders]
    groups += [(some, parent) for parent, some in files.items()]
    if len(groups) > _MOST_ROOTS:
        # Each root costs several round trips, and a dataset subset may consist of many symlinks.
        outer = [path for path in paths if folders.isdisjoint(path.parents)]
        root = Path(os.path.commonpath([path.parent for path in outer]))
        return [OutsideRoot(outer, root, stems, others, kept)]
    found = [OutsideRoot(some, root, stems, others, kept) for some, root in groups]
    return sorted(found, key=lambda outside: outside.whole)


def roots_for_new(
    paths: Collection[Path],
    stems: Collection[Path],
    others: Collection[Path],
    kept: Collection[Path] = (),
) -> list[OutsideRoot]:
    """Group paths that do not exist yet by their nearest existing parent directory."""
    groups = defaultdict(list)
    for path in paths:
        groups[nearest_folder(path)].append(path)
    return [
        OutsideRoot(some, root, stems, others, kept, is_new=True) for root, some in groups.items()
    ]


def siblings_in(root: Path, scope: Scope) -> list[str]:
    """Return the files whose names start with a path argument, such as `run.log` for `run`.

    Files that must never be copied are omitted.
    """
    folders = {parent_of(stem) for stem in scope.fields()[1]}
    paths = (folder + name for folder in folders for name in scope.names_in(root, folder))
    return sorted(
        p for p in filter(scope.sibling_of, paths) if not privacy.why_never_copied(root / p)
    )


def nearest_folder(path: Path) -> Path:
    """Return the nearest existing parent directory of `path`."""
    return next(filter(is_folder, path.parents))


class OutsideScan(Scan):
    """Scans paths outside the working directory, following symlinks that lead out of them."""

    def __init__(
        self, root: Path, scope: Scope, before_reading: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(root, is_filtered=True, before_reading=before_reading)
        self._scope = scope

    def is_behind_symlink(self, path: str) -> bool:
        """Return whether the scan reached `path` by following a symlink."""
        return bool(self.followed) and any(map(self.followed.__contains__, path_and_parents(path)))

    def _read(self, folder: str) -> tuple[list[str], list[bytes]]:
        scope = self._scope
        if scope.covers(folder[:-1]):
            rows = dict(zip(*super()._read(folder), strict=True))
            for name in scope.excluded_in(folder):
                if rows.pop(name, None) and self.root / folder / name == Path.cwd():
                    # Each host gets a symlink to its own working directory.
                    self.symlinks[folder + name] = str(Path.cwd())
                    rows[name] = tree.ROW_OF_SYMLINK
        else:
            rows = {}
            for name in scope.names_in(self.root, folder):
                with suppress(OSError):
                    status = (self.root / folder / name).lstat()
                    if stat.S_ISDIR(status.st_mode) or scope.covers(folder + name):
                        rows[name] = tree.row_of(status)
        symlinks = [name for name, row in rows.items() if stat.S_ISLNK(row[1] << 8)]
        for name in (name for name in symlinks if folder + name not in self.symlinks):
            with suppress(OSError):
                symlink = self.root / folder / name
                real = Path(os.path.realpath(symlink, strict=True))
                if real.is_relative_to(mirrors_folder()) and not self.root.is_relative_to(
                    mirrors_folder()
                ):
                    # Another run created this symlink for `--copy`, and removes it when it ends.
                    del rows[name]
                elif (why := privacy.why_never_copied(real)) and (
                    self.skips_excluded or why != ignore.EXCLUDED
                ):
                    self.left_out[folder + name] = why
                    del rows[name]
                elif self._must_follow(folder + name, real):
                    self.followed[folder + name] = symlink.lstat().st_ino
                    rows[name] = tree.row_of(real.stat())
        return list(rows), list(rows.values())

    def _target(self, path: str) -> str:
        if path in self.symlinks:
            return self.symlinks[path]
        if (target := super()._target(path)) and not stays_in_scope(path, target, self._scope):
            self.left_out[path] = privacy.LEADS_OUTSIDE
            return ""
        return target

    def _must_follow(self, path: str, real: Path) -> bool:
        above = [self.root / folder for folder in path_and_parents(parent_of(path)[:-1])]
        resolved = [folder.resolve() for folder in above]
        if resolved[0].is_relative_to(Path.cwd()) and not self.root.is_relative_to(Path.cwd()):
            return False  # Another host may have created a symlink in the working directory.
        if any(folder.is_relative_to(real) for folder in resolved):
            return False  # The listing would never end.
        if resolved != above or not real.is_relative_to(self.root):
            return True
        return not stays_in_scope(path, target_of(self.root, path), self._scope)


class Measured(NamedTuple):
    """The size and listing of a group of paths outside the working directory."""

    amount: Amount
    tree: Tree | None
    """The listing, or None if the paths are too large to copy."""
    lazy: Listing
    """The checkpoints to download on demand, if the paths would otherwise exceed the limit."""


def measure(
    scan: OutsideScan,
    most_gb: float,
    *,
    allows_lazy: bool = False,
    refuses: bool = True,
    seconds: float = COUNT_SECONDS,
) -> Measured:
    """Run `scan`, add up the file sizes, and check the total against the `most_gb` limit.

    Args:
        refuses: whether to drop the tree above the limit. If not, the limit only selects lazy
            files.
        seconds: the time limit for counting a tree that is too large.
    """
    amount, deadline = Amount(0, 0, is_whole=True), time.monotonic() + seconds
    found: Tree | None = {} if most_gb else None
    lazy: Listing = {}
    unexamined, lazy_bytes = [], 0
    for folder, packed in scan.folders():
        if found is None and time.monotonic() > deadline:
            return Measured(amount._replace(is_whole=False), None, {})
        sizes = tree.sizes_of_files(packed)
        amount = Amount(amount.files + len(sizes), amount.size + sum(sizes), is_whole=True)
        if found is None:
            continue
        found[folder] = packed
        unexamined.append(folder)
        while allows_lazy and unexamined and amount.needs_gb() > most_gb:
            some = lazy_in(scan.root, other := unexamined.pop(), found[other])
            # Files behind a symlink cannot be lazy, because symlinks are not followed during the
            # run.
            lazy |= (some := {p: e for p, e in some.items() if not scan.is_behind_symlink(p)})
            lazy_bytes += sum(entry.size for entry in some.values())
        if refuses and amount._replace(size=amount.size - lazy_bytes).needs_gb() > most_gb:
            found = None
    return Measured(amount, found, lazy)


def own_path(path: str) -> str:
    """Return the resolved form of `path`, or an empty string if it does not exist on this host."""
    whole = os.path.expanduser(path)  # noqa: PTH111
    is_there = os.path.lexists(whole) and os.access(whole, os.F_OK)
    # Ignore a symlink into a mirror, which another run created temporarily for `--copy`.
    is_borrowed = Path(os.path.realpath(whole)).is_relative_to(mirrors_folder())
    is_borrowed &= not Path(os.path.abspath(whole)).is_relative_to(mirrors_folder())  # noqa: PTH100
    return str(real_path(whole, Path.cwd())) if is_there and not is_borrowed else ""


def written_at(paths: list[str], since_ns: int) -> dict[str, Listing]:
    """Return the files under each of `paths` that have changed since the time `since_ns`.

    The files are keyed by relative path, which is empty if the path is itself a file.
    """
    deadline, found = time.monotonic() + COUNT_SECONDS, {}
    for path in filter(own_path, paths):
        real = Path(own_path(path))
        entries = {"": entry} if (entry := entry_at(real.parent, real.name)) else {}
        for folder, packed in tree.Scan(real, is_filtered=False).folders():
            if time.monotonic() > deadline:
                break
            if tree.totals(packed)[2] >= since_ns:
                entries |= tree.unpacked({folder: packed}, [folder])
        new = [(p, e) for p, e in entries.items() if e.type == Type.FILE and e.ctime_ns >= since_ns]
        found[path] = dict(new)
    return found
