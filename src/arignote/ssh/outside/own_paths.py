"""Compare the paths in the command with a remote host's files, to decide if it needs a copy."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from arignote.base.errors import shorten
from arignote.ssh.disk import ignore
from arignote.ssh.disk.amount import Amount, Listed
from arignote.ssh.disk.listing import ancestors, entry_at, is_plain, is_same
from arignote.ssh.files import refusals
from arignote.ssh.files.fingerprint import Fingerprint
from arignote.ssh.files.outside_roots import one_root
from arignote.ssh.hosts import Hosts
from arignote.ssh.protocol.agent import Outside

T = TypeVar("T")


class Compared(NamedTuple):
    """The result of comparing a remote host's existing files with the local files."""

    ours: Amount
    is_whole: bool
    """Whether both hosts finished listing the files in time."""
    is_shared: bool = False
    path: Path | None = None
    """The named path that differs, if any."""
    difference: str = ""
    excluded: Sequence[str] = ()
    """The paths on either host that were not compared because `.arignoteignore` excludes them."""


@dataclass
class OwnPaths:
    """The paths from the command line that already exist on the remote host `name`."""

    hosts: Hosts
    name: str
    begun_ns: int = 0
    real: dict[Path, str] = field(default_factory=dict)
    """Maps each local path to its resolved path on the remote host."""
    hidden: dict[Path, str] = field(default_factory=dict)
    """Like `real`, for the paths for which the host uses an uploaded copy instead."""
    spellings: set[str] = field(default_factory=set)
    """The paths that exist on the host in the form in which the user typed them."""

    @property
    def _agent(self) -> Outside:
        return self.hosts.by_name[self.name].agent.outside

    def has_all(self, paths: Iterable[Path]) -> bool:
        """Return whether all of these paths exist on the remote host."""
        return all(map(self.real.__contains__, paths))

    def has_files(self, paths: Iterable[Path]) -> bool:
        """Return whether the host has any file at these paths."""
        there = [self.real[path] for path in paths if path in self.real]
        return bool(there) and self.hosts.beside(partial(self._agent.has_files, there))[0]

    def give_way(self, paths: Iterable[Path]) -> None:
        """Record that the host uses uploaded copies of these paths, not its existing files."""
        self.hidden |= {path: self.real.pop(path) for path in paths if path in self.real}

    def compare(self, paths: Sequence[Path], most_gb: float) -> Compared:
        """Compare the local and remote files at these paths by name and size, then by content."""
        own, agent = Fingerprint([*map(str, paths)], most_gb), self._agent
        there = [self.real[path] for path in paths]
        ours, theirs = self._both(own.listed, partial(agent.listed, there, most_gb))
        found = Compared(ours.amount, ours.amount.is_whole and theirs.amount.is_whole)
        if not found.is_whole or ours.identity == theirs.identity:
            return found._replace(is_shared=found.is_whole)
        if ignore.is_active():
            theirs, excluded = self._without_excluded(paths, ours, theirs, own.excluded)
            found = found._replace(excluded=_shown(paths, excluded))
        files: tuple[Mapping[str, object], Mapping[str, object]]
        if key := _first_difference(ours.sizes, theirs.sizes):
            files = self._both(partial(own.sizes_in, key), partial(agent.sizes_in, key))
        elif key := _first_difference(*self._both(own.contents, agent.contents)):
            files = self._both(partial(own.contents_in, key), partial(agent.contents_in, key))
        else:
            return found
        name, (index, _, folder) = _first_difference(*files), key.partition("/")
        how = "is missing on that host" if name not in files[1] else "has different contents"
        how = "exists only on that host" if name not in files[0] else how
        return found._replace(path=paths[int(index)], difference=f"{folder}{name} {how}")

    def _without_excluded(
        self, paths: Sequence[Path], ours: Listed, theirs: Listed, skipped: set[str]
    ) -> tuple[Listed, set[str]]:
        """Remove the excluded files from the host's scan, since the local scan omits them too.

        The host receives only names that it has sent, and neither the patterns nor any local name.

        Args:
            skipped: the excluded paths that the local scan found.

        Returns:
            The host's new summary, and the excluded paths of both hosts.
        """
        roots = [one_root([path]).root for path in paths]
        # A directory that matches the local listing cannot contain an excluded file.
        local = {
            key: f"{roots[int(key.partition('/')[0])]}/{key.partition('/')[2]}"
            for key, sizes in theirs.sizes.items()
            if sizes != ours.sizes.get(key)
        }
        folders = {key for key, folder in local.items() if ignore.excludes_contents(folder)}
        listed, _ = self.hosts.beside(partial(self._agent.names_in, sorted(local.keys() - folders)))
        files = {}
        for key, names in listed.items():
            # The local scan also skips a symlink to an excluded file, which the host may follow.
            found = ignore.excluded_in(local[key], names) | {n for n in names if key + n in skipped}
            if found:
                files[key] = sorted(found)
        if folders or files:
            theirs, _ = self.hosts.beside(partial(self._agent.without, sorted(folders), files))
        return theirs, skipped | folders | {key + name for key in files for name in files[key]}

    def _both(self, here: Callable[[], T], there: Callable[[], T]) -> tuple[T, T]:
        ours, theirs = self.hosts.beside(here, lambda _: there(), [self.name])
        return ours, theirs[self.name]

    def about_writes(self, paths: Mapping[str, Path]) -> list[str]:
        """Return warnings about files that the host wrote under `paths` (remote path to local)."""
        found, _ = self.hosts.beside(partial(self._agent.written_at, list(paths), self.begun_ns))
        lines = []
        for here, (there, entries) in {paths[p]: (p, some) for p, some in found.items()}.items():
            # Skip files that match the local ones, as they do on a shared file system.
            if files := [
                path or here.name
                for path, entry in entries.items()
                if (is_plain(path) or not path)
                and not is_same(entry, entry_at((here / path).parent, (here / path).name))
            ]:
                (real,), _ = self.hosts.beside(partial(self._agent.real_paths, [there]))
                command = refusals.rsync_command(here, self.name, real, is_back=True)
                lines.append(
                    f"{self.name} wrote {shorten(files)} to its own {there}, which is not copied "
                    f"back. Run {command} to retrieve the output."
                )
        return lines


def _shown(paths: Sequence[Path], keys: Collection[str]) -> list[str]:
    """Convert paths in the form of `Fingerprint`'s keys to the relative paths for a message."""
    parts = (key.rstrip("/").partition("/") for key in keys)
    found = {path or paths[int(index)].name for index, _, path in parts}
    return sorted(path for path in found if found.isdisjoint(ancestors(path)))


def _first_difference(ours: Mapping[str, object], theirs: Mapping[str, object]) -> str:
    return min((key for key in {*ours, *theirs} if ours.get(key) != theirs.get(key)), default="")
