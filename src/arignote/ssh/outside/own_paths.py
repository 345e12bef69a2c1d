"""Compare the paths in the command with a remote host's files, to decide if it needs a copy."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from arignote.base.errors import shorten
from arignote.ssh.connection import Event
from arignote.ssh.console import with_tilde
from arignote.ssh.disk import ignore
from arignote.ssh.disk.amount import Amount, Listed
from arignote.ssh.files.fingerprint import Fingerprint
from arignote.ssh.files.outside_roots import one_root
from arignote.ssh.hosts import Hosts
from arignote.ssh.protocol.agent import Outside
from arignote.ssh.protocol.events import Said
from arignote.ssh.remedy import quoted

T = TypeVar("T")


class Compared(NamedTuple):
    """The result of comparing a remote host's existing files with the local files."""

    ours: Amount
    is_shared: bool = False
    path: Path | None = None
    """The named path that differs, if any."""
    difference: str = ""
    is_excluded: bool = False
    """Whether `.arignoteignore` excludes the file that differs, so that we cannot upload it."""


@dataclass
class OwnPaths:
    """The paths from the command line that already exist on the remote host `name`."""

    hosts: Hosts
    name: str
    no_copies: Sequence[Path]
    """The resolved `--no-copy` paths."""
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

    def compare(
        self,
        paths: Sequence[Path],
        most_gb: float,
        shares: Callable[[bool], bool],
        *,
        may_lack: bool = False,
    ) -> Compared:
        """Compare the local and remote files at these paths by name and size, then by content.

        Args:
            shares: returns whether the hosts share the paths, given whether the first inodes match.
            may_lack: whether to ignore the local files that the host does not have.
        """
        own, agent = Fingerprint([*map(str, paths)], most_gb), self._agent
        there, rounds = [self.real[path] for path in paths], itertools.count()
        ours, theirs = self._both(own.listed, partial(agent.listed, there, most_gb))
        # Disks that were cloned from one snapshot have the same inodes too.
        is_whole = ours.amount.is_whole and theirs.amount.is_whole
        if not is_whole and shares(len(paths) == 1 and ours.identity == theirs.identity):
            return Compared(ours.amount, is_shared=True)
        while not (ours.amount.is_whole and theirs.amount.is_whole):
            self._mention(paths, next(rounds), max(ours.amount.files, theirs.amount.files))
            ours, theirs = self._both(own.listed, agent.listed_further)
        found = Compared(ours.amount)
        if ours.identity == theirs.identity:
            return found._replace(is_shared=True)
        folders: dict[str, Path] = {}
        if ignore.is_active() or self.no_copies or may_lack:
            roots = [one_root([path]).root for path in paths]
            parts = {key: key.partition("/") for key in {*ours.sizes, *theirs.sizes}}
            folders = {key: roots[int(index)] / rest for key, (index, _, rest) in parts.items()}
            is_excluded = any(map(ignore.excludes_target, paths))

            def is_optional(file: Path) -> bool:
                # The user means to keep excluded files off the host, unless a whole path is.
                return may_lack or (not is_excluded and ignore.excludes_target(file))

            ours, theirs = self._without_optional(own, ours, theirs, folders, is_optional)
        files: tuple[Mapping[str, object], Mapping[str, object]]
        if key := _first_difference(ours.sizes, theirs.sizes):
            # The name of a directory that only the local host has may be private.
            ask = partial(agent.sizes_in, key) if key in theirs.sizes else dict[str, int]
            files = self._both(partial(own.sizes_in, key), ask)
        elif key := _first_difference(*self._contents(own, paths, ours.amount.files)):
            files = self._both(partial(own.contents_in, key), partial(agent.contents_in, key))
        else:
            return found
        name, (index, _, folder) = _first_difference(*files), key.partition("/")
        how = "is missing on that host" if name not in files[1] else "has different contents"
        how = "exists only on that host" if name not in files[0] else how
        path = paths[int(index)]
        return found._replace(
            path=path,
            difference="its contents differ" if path.is_file() else f"{folder}{name} {how}",
            is_excluded=key in folders and ignore.excludes_target(folders[key] / name),
        )

    def _contents(
        self, own: Fingerprint, paths: Sequence[Path], files: int
    ) -> tuple[dict[str, str], dict[str, str]]:
        """Hash the files on both hosts in short rounds, so that no request times out."""
        rounds = itertools.count()
        while True:
            ours, theirs = self._both(own.contents, self._agent.contents)
            if ours is not None and theirs is not None:
                return ours, theirs
            self._mention(paths, next(rounds), files)

    def _mention(self, paths: Sequence[Path], turn: int, files: int) -> None:
        """Report that the comparison needs another round."""
        if turn.bit_count() <= 1:  # A log keeps every message, so double the interval.
            option = f"--no-copy {quoted(paths[0]) if len(paths) == 1 else 'PATH'}"
            line = (
                f"comparing {shorten(list(map(with_tilde, paths)))} with the version on "
                f"{self.name} ({files:,} files so far). To skip the comparison and let each "
                f"host use its own version, add {option}."
            )
            self.hosts.events.put(Event("", Said(line)))
            self.hosts.poll()

    def _without_optional(
        self,
        own: Fingerprint,
        ours: Listed,
        theirs: Listed,
        folders: Mapping[str, Path],
        is_optional: Callable[[Path], bool],
    ) -> tuple[Listed, Listed]:
        """Leave out the `--no-copy` files, and the optional files that the host does not have.

        The host receives only names that it has sent, and neither the patterns of
        `.arignoteignore` nor any local name.

        Args:
            folders: the local directory for each key of either host's fingerprint.
        """
        keys = [
            key
            for key, sizes in theirs.sizes.items()
            if sizes != ours.sizes.get(key) or any(self._kept(folders[key], own.sizes_in(key)))
        ]
        names, _ = self.hosts.beside(partial(self._agent.names_in, keys))
        skipped = {key: list(self._kept(folders[key], some)) for key, some in names.items()}
        if skipped := {key: some for key, some in skipped.items() if some}:
            theirs, _ = self.hosts.beside(partial(self._agent.without, skipped))
        omitted = {}
        for key in (key for key in ours.sizes if key in names or key not in theirs.sizes):
            local = own.sizes_in(key)
            lacking = local.keys() - set(names.get(key, ()))
            hidden = (name for name in lacking if is_optional(folders[key] / name))
            omitted[key] = [*hidden, *self._kept(folders[key], local)]
        return own.without(omitted), theirs

    def _kept(self, folder: Path, names: Iterable[str]) -> Iterator[str]:
        """Yield the names in a local directory that `--no-copy` covers."""
        if any(top.is_relative_to(folder) or top in folder.parents for top in self.no_copies):
            yield from (n for n in names if any(map((folder / n).is_relative_to, self.no_copies)))

    def _both(self, here: Callable[[], T], there: Callable[[], T]) -> tuple[T, T]:
        ours, theirs = self.hosts.beside(here, lambda _: there(), [self.name])
        return ours, theirs[self.name]


def _first_difference(ours: Mapping[str, object], theirs: Mapping[str, object]) -> str:
    return min((key for key in {*ours, *theirs} if ours.get(key) != theirs.get(key)), default="")
