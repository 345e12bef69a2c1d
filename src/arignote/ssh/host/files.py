"""An agent's mirrors, and its end of the cycle in `ssh/sync/`."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path

from arignote.base import control
from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.changes import Change
from arignote.ssh.disk.journal import Journal
from arignote.ssh.disk.listing import entry_at
from arignote.ssh.disk.staging import Staging
from arignote.ssh.files.mirror import Mirror
from arignote.ssh.files.mirror_store import open_mirror, prune
from arignote.ssh.host.external_paths import ExternalPaths
from arignote.ssh.protocol.agent import Leftover, Mirrors, Prepared, Scanned, WriteState
from arignote.ssh.protocol.disk import Launcher
from arignote.ssh.rpc.calls import Calls
from arignote.ssh.rpc.interfaces import Server, stub
from arignote.ssh.sync.deletions import Deletions
from arignote.ssh.sync.endpoint import Endpoint
from arignote.ssh.sync.for_workers import ForWorkers
from arignote.ssh.sync.listener import WorkerSocket
from arignote.ssh.sync.scanner import Scanner
from arignote.ssh.sync.service import Service
from arignote.ssh.sync.tails import Tails
from arignote.ssh.sync.watch import Writes
from arignote.ssh.worker.protocol import Workers


class Files(Mirrors):
    """The mirrors that this agent has locked, and the service of one of them.

    Args:
        on_lost: is called with a mirror that somebody has removed during the run.
    """

    def __init__(self, calls: Calls, on_lost: Callable[[Path], None]) -> None:
        self._on_lost = on_lost
        self._mirrors: dict[str, Mirror] = {}
        """By the launcher's paths of their folders."""
        self.control_folder: Path | None = None
        self.service: Service | None = None
        self.external = ExternalPaths(self._mirrors)
        self._launcher = stub(Launcher, calls.call)
        self._is_following = False
        # Unless this host has a mirror, it mounts the user's folder, which the launcher serves.
        self._forwarding = Server[Workers](Workers, stub(Workers, calls.call))

    @property
    def saves(self) -> Path | None:
        """Where the workers note their checkpoints if the current folder is a mirror."""
        return next((m.saves for m in self._mirrors.values() if m.work == Path.cwd()), None)

    def open(self, original: str, name: str, run: str, number: int | None) -> tuple[int, str]:
        number, self._mirrors[original] = open_mirror(name, Path(original).name, run, number)
        return number, str(self._mirrors[original].work)

    def scan(self, original: str) -> Scanned:
        return self._at_rest(original).scan()

    def compare(self, original: str, digests: dict[str, str]) -> list[str]:
        return self._at_rest(original).compare(digests)

    def prepare(
        self, original: str, folders: dict[str, bytes], outdated: list[str], lazy: Collection[str]
    ) -> Prepared:
        return self._at_rest(original).prepare(folders, outdated, lazy)

    def commit(self, original: str, withheld: list[str]) -> None:
        self._at_rest(original).commit(withheld)

    def follow(
        self, original: str, disk: int, ahead: float, ranks: Sequence[int], aliases: dict[str, int]
    ) -> tuple[str, str]:
        mirror = self._mirrors[original]
        # By now, this run has locked all the mirrors that it needs.
        prune(mirror.root.parent)
        sentinels, watch = mirror.awaited / "sentinels", Writes(mirror.work)
        for folder in (mirror.targets, sentinels):
            folder.mkdir(parents=True, exist_ok=True)
        mirror.unfinished.touch()
        watch.finds_incomplete = True
        for path in (f"{sentinels}/", f"{mirror.targets}/", *mirror.ours):
            watch.follow(path)
        service = self._begin(mirror, Scanner(watch, mirror.ours), disk, ahead)
        service.endpoint.lazy.update(mirror.lazy)
        service.endpoint.tails = Tails(mirror.work)
        service.endpoint.deletions = Deletions(
            mirror.is_intact, partial(self._on_lost, mirror.root)
        )
        service.absolute.add(aliases)
        orders = {path: other.theirs for path, other in self._mirrors.items()}
        workers = ForWorkers(service, ranks, original, orders)
        self._listener.server, self._is_following = Server[Workers](Workers, workers), True
        threading.Thread(target=service.follow, daemon=True).start()
        return self._listener.address, str(sentinels)

    def recover(self, original: str, disk: int, ahead: float) -> list[tuple[Change, Leftover]]:
        mirror = self._mirrors[original]
        mirror.scan()
        scanner = Scanner(Writes(mirror.work, why_unwatched="no worker runs"), {})
        service = self._begin(mirror, scanner, disk, ahead)
        service.endpoint.clock.begun_ns = 0
        leftovers = mirror.leftovers().items()
        found = [(service.endpoint.adopt(path, one.entry), one) for path, one in leftovers]
        for number, (file, path) in enumerate(mirror.held_files().items()):
            if entry := entry_at(file.parent, file.name):
                version = Change(path, entry, f"{disk}.held.{number}")
                service.contents.displaced[version.content_id] = file, version
                found.append((version, Leftover(entry, WriteState.CLOSED, [], "")))
        return found

    def forward_workers(self) -> str:
        return self._listener.address

    def placeholders(self) -> list[str]:
        return sorted(self.service.endpoint.lazy) if self.service else []

    def begun_saves(self, original: str) -> list[str]:
        return [str(symlink.readlink()) for symlink in self._mirrors[original].saves.iterdir()]

    def end_service(self) -> None:
        self.external.close()
        if (service := self.service) is None:
            return
        service.close()
        if self._is_following:
            for mirror in self._mirrors.values():
                mirror.note_use()
                shutil.rmtree(mirror.awaited, ignore_errors=True)
            self._listener.server = self._forwarding
        self.service, self._is_following = None, False

    def note_transfer(self) -> None:
        with suppress(OSError):
            if self.control_folder is not None:
                (self.control_folder / control.TRANSFER).touch()

    @cached_property
    def _listener(self) -> WorkerSocket:
        return WorkerSocket(self._forwarding)

    def _at_rest(self, original: str) -> Mirror:
        self.end_service()
        return self._mirrors[original]

    def _begin(self, mirror: Mirror, scanner: Scanner, disk: int, ahead: float) -> Service:
        endpoint = Endpoint(scanner, disk, Journal(mirror.journal), mirror.targets)
        endpoint.clock.ahead_seconds = ahead
        service = Service(endpoint, Staging(mirror.awaited), Aside(mirror.held), "own")
        service.launcher, service.on_returned = self._launcher, self._note_returned
        self.service = service
        return service

    def _note_returned(self) -> None:
        for mirror in self._mirrors.values():
            mirror.unfinished.unlink(missing_ok=True)
