"""Bring back what a run has written in an external root's copy, without replacing a file here."""

from __future__ import annotations

import filecmp
import os
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from arignote.base.errors import quantity, shorten
from arignote.ssh.connection import AgentConnection
from arignote.ssh.console import Console
from arignote.ssh.disk.backups import Aside, label_of
from arignote.ssh.disk.listing import (
    OURS,
    Entry,
    Listing,
    Type,
    entry_at,
    has_only_folders_above,
    is_log,
    is_plain,
    is_same,
)
from arignote.ssh.disk.staging import Piece, Staging, move
from arignote.ssh.files.external_roots import ExternalRoot
from arignote.ssh.files.pieces import Carrier
from arignote.ssh.hosts import Hosts

T = TypeVar("T")


class OutputCollector:
    """New files go to their place, and all others to `.arignote/aside` of the working folder."""

    def __init__(self, hosts: Hosts, console: Console, working: Path) -> None:
        self._hosts, self._console, self._working = hosts, console, working
        self._aside = Aside(working / OURS / "aside")
        self._brought: dict[Path, tuple[str, Entry | None]] = {}
        """After a restart, the host that has written one of these files may write it again."""

    def bring(self, external: ExternalRoot, name: str, copy: str) -> None:
        """Fetch what a host has written in its `copy` of an external root.

        Raises:
            LostHostError, UserError, OSError: some files have stayed there.
        """
        original = str(external.root)
        answer = self._ask(
            name, lambda connection: connection.agent.external.written_in_mirror(original)
        )
        written = {path: entry for path, entry in answer.items() if is_plain(path)}
        files = {path: entry for path, entry in written.items() if entry.type == Type.FILE}
        # A link from another host would make the next run copy what it leads to.
        stayed = [path for path, entry in written.items() if entry.type == Type.SYMLINK]
        kept: list[str] = []
        if files:
            is_ours = external.root in external.paths and os.access(external.root, os.W_OK)
            near = external.root if is_ours else self._working
            with closing(Staging(near / OURS)) as staging:
                self._fetch(external, name, files, staging)
                for path, entry in files.items():
                    if (source := staging.take(path)) is None:
                        stayed.append(path)
                    elif not self._put(external, name, path, entry, source):
                        kept.append(path)
        if written:
            settled = {path: entry for path, entry in written.items() if path not in stayed}
            # Each worker may have a checkpoint of its own, which the next run must find as it is.
            self._ask(
                name,
                lambda connection: connection.agent.external.settle_mirror(original, settled, kept),
            )
        if named := [path for path in kept if not is_log(path)]:
            self._console.say(
                f"{name} has written {shorten(named)} in its copy of {external.root}; outside this "
                "folder we only add files to the folders that you have named, so its version is in "
                f"{os.path.relpath(self._aside.folder, self._working)}"
            )
        if stayed:
            self._console.say(f"{shorten(stayed)} cannot come back from {name}:{copy}")

    def _fetch(self, external: ExternalRoot, name: str, files: Listing, staging: Staging) -> None:
        read = partial(self._hosts.by_name[name].agent.external.read_mirror, str(external.root))
        pieces = [Piece(path, 0, entry.size, entry.size) for path, entry in files.items()]
        what = f"{quantity(len(files), 'file')} of {external.root}"
        size = sum(piece.size for piece in pieces)
        with self._console.progress(f"fetching {what} from {name}", size) as advance:
            self._hosts.beside(lambda: Carrier(read, staging.write, advance).carry(pieces))
        self._console.note_transfer(what, f"from {name}", size)

    def _put(
        self, external: ExternalRoot, name: str, path: str, entry: Entry, source: Path
    ) -> bool:
        """Give a file its place; return False if it had to go aside."""
        target = external.root / path
        with suppress(OSError):
            source.chmod(entry.mode & 0o777)
            os.utime(source, ns=(entry.mtime_ns, entry.mtime_ns))
        with suppress(OSError):
            if external.covers(target) and has_only_folders_above(external.root, path):
                writer, brought = self._brought.get(target, ("", None))
                is_its_own = writer == name and is_same(entry_at(external.root, path), brought)
                if is_its_own or not os.path.lexists(target):
                    target.parent.mkdir(parents=True, exist_ok=True)
                    move(source, target)
                    self._brought[target] = name, entry_at(external.root, path)
                    return True
            if target.is_file() and filecmp.cmp(source, target, shallow=False):
                return True
        self._aside.keep(source, f"{label_of(name)}{target}")
        return False

    def _ask(self, name: str, function: Callable[[AgentConnection], T]) -> T:
        return self._hosts.each(function, [name])[name]
