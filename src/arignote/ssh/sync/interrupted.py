"""Retrieve the files that interrupted runs left on remote hosts."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from arignote.base.errors import UserError
from arignote.ssh.connection import AgentConnection
from arignote.ssh.console import Console
from arignote.ssh.disk.original import Original
from arignote.ssh.files import shards
from arignote.ssh.files.run_notes import Noted, RunNote, interrupted_runs
from arignote.ssh.hosts import Hosts
from arignote.ssh.protocol.agent import Reopened
from arignote.ssh.sync.recovery import recover_all, scan_of
from arignote.ssh.worker.scope import Scope

_KEY = "interrupted"


class InterruptedRuns:
    """Recovers the output of earlier interrupted runs in the working directory `root`.

    Attributes:
        saves: the checkpoints that the Trainer had started to save in runs with leftover files.
    """

    def __init__(self, hosts: Hosts, console: Console, root: Path) -> None:
        self._hosts, self._console, self._root = hosts, console, root
        self.saves: set[Path] = set()

    def fetch(self) -> None:
        """Copy the files that interrupted runs left on remote hosts back to the local host.

        Raises:
            UserError: a remote copy is unreachable and may have a newer shard than the local host.
        """
        for note in interrupted_runs(self._root):
            begun: list[str] = []
            # If our directory is a copy of the run's directory, its files belong in the original.
            found = {
                index: Reopened.ABSENT if note.twin() else self._fetch(note, mirror, begun)
                for index, mirror in enumerate(note.mirrors)
            }
            if Reopened.HAS_LEFTOVERS in found.values():
                self._note_saves(note.mirrors, begun)
            lacking = [note.mirrors[index] for index in found if found[index] is Reopened.ABSENT]
            note.save(lacking)
            # Skip the hosts for which `shards.check` will raise a more specific error.
            known = {host for _, host, _ in shards.lagging_in(self._root)}
            for mirror in (m for m in lacking if m.ranks and m.host not in known):
                self._check_shards(note, mirror)
            # Forget a copy whose host is connected but no longer has it.
            awaited = (mirror for mirror in lacking if mirror.host not in self._hosts.by_name)
            # Clear the ranks, so that shards from later runs are not attributed to that run.
            note.save([mirror._replace(ranks=[]) for mirror in awaited])

    def _original(self, mirror: Noted) -> Original:
        return Original(_KEY, self._root / mirror.root, Scope(*mirror.scope), self._root)

    def _fetch(self, note: RunNote, mirror: Noted, begun: list[str]) -> Reopened:
        """Search all remote hosts for a run's leftover files, since addresses may have changed."""
        remote = (connection for connection in self._hosts.connections if connection.is_remote)
        for connection in sorted(remote, key=lambda connection: connection.name != mirror.host):
            if (found := self._fetch_from(connection, note, mirror, begun)) is Reopened.TAKEN:
                # Another run already fetched the files, into the directory at the old path.
                return found if mirror.root or note.working == self._root else Reopened.ABSENT
            if found is not Reopened.ABSENT:
                return found
        return Reopened.ABSENT

    def _fetch_from(
        self, connection: AgentConnection, note: RunNote, mirror: Noted, begun: list[str]
    ) -> Reopened:
        mirrors, beside = connection.agent.mirrors, self._hosts.beside
        found, _ = beside(lambda: mirrors.reopen(_KEY, mirror.path, note.run))
        if found is Reopened.HAS_LEFTOVERS:
            recover_all(
                self._hosts, self._console, self._original(mirror), {connection.name: mirror.path}
            )
        if found in (Reopened.HAS_LEFTOVERS, Reopened.CLEAN):
            begun += beside(lambda: mirrors.begun_saves(_KEY))[0]
            beside(lambda: mirrors.release(_KEY))
        return found

    def _note_saves(self, mirrors: Sequence[Noted], begun: list[str]) -> None:
        for path in map(Path, begun):
            for mirror in (mirror for mirror in mirrors if path.is_relative_to(mirror.path)):
                original, within = self._original(mirror), path.relative_to(mirror.path)
                if original.scope.covers(str(within)):
                    self.saves.add(original.root / within)

    def _check_shards(self, note: RunNote, mirror: Noted) -> None:
        original = self._original(mirror)
        scan = scan_of(original)
        scan.skips_excluded = False  # An excluded checkpoint can have mixed shards too.
        found = shards.in_tree(self._hosts.beside(lambda: dict(scan.folders()))[0])
        others = set(range(note.workers)).difference(mirror.ranks)
        for path in sorted(found):
            for other in filter(
                found.__contains__, shards.of_other_ranks(path, mirror.ranks, others)
            ):
                if max(found[path].mtime_ns, found[other].mtime_ns) >= note.begun_ns:
                    how = (
                        f"To retrieve them, start a run from {note.working} once. "
                        if note.twin()
                        else f"To retrieve them, add {mirror.host} to the --hosts option. "
                    )
                    is_here = mirror.host in self._hosts.by_name and not note.twin()
                    raise UserError(
                        f"the checkpoint shards {original.short_prefix}{path} and "
                        f"{original.short_prefix}{other} may be from different saves, because the "
                        f"files that an interrupted run left on {mirror.host} are not accessible. "
                        f"{'' if is_here else how}To continue without them, verify the checkpoint "
                        f"and then delete {os.path.relpath(note.path)}"
                    )
