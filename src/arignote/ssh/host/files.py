"""An agent's mirrors, and its end of the cycle in `ssh/sync/`."""

from __future__ import annotations

import errno
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from arignote.base import control
from arignote.ssh.channel import Channel, Kind
from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.journal import Journal
from arignote.ssh.disk.listing import entry_at
from arignote.ssh.disk.presence import examine
from arignote.ssh.disk.staging import Staging
from arignote.ssh.files.mirror import Mirror
from arignote.ssh.files.mirror_store import open_mirror, prune
from arignote.ssh.host.external_paths import ExternalPaths
from arignote.ssh.rpc import Calls
from arignote.ssh.sync.changes import Change
from arignote.ssh.sync.endpoint import Endpoint
from arignote.ssh.sync.for_workers import ForWorkers
from arignote.ssh.sync.listener import WorkerSocket
from arignote.ssh.sync.scanner import Scanner
from arignote.ssh.sync.service import REQUESTS, Service
from arignote.ssh.sync.tails import Tails
from arignote.ssh.sync.watch import Writes

_METHODS = ("scan", "compare", "prepare", "commit")


class Files:
    """`handlers` has the launcher's requests that come in turn, and `calls` the rest."""

    def __init__(self, channel: Channel) -> None:
        self.mirrors: dict[str, Mirror] = {}
        """By the launcher's paths of their folders."""
        self.control_folder: Path | None = None
        self.started_ns = 0
        """When the workers have last started."""
        self._service: Service | None = None
        self._workers: ForWorkers | None = None
        self._outside = ExternalPaths(self.mirrors)
        concurrent: dict[str, Callable[..., Any]] = {
            **{request: partial(self._serve, request) for request in REQUESTS},
            "clock": time.time,
            "note_transfer": self._note_transfer,
            "examine": lambda asked: [
                examine(places, self.started_ns, lists=lists) for places, lists in asked
            ],
            "read_mirror": self._outside.read,
        }
        self.calls = Calls(partial(channel.send, Kind.FILES), "the launcher", concurrent)
        # A checkpoint may take hours, and each of the launcher's own steps has a deadline.
        self.calls.deadline_seconds = None
        self.handlers: dict[str, Callable[..., Any]] = {
            **self._outside.handlers,
            "open_mirror": self._open_mirror,
            "mirror": self._call_mirror,
            "inode": lambda: Path.cwd().stat().st_ino,
            "saves": lambda original: [
                str(link.readlink()) for link in self.mirrors[original].saves.iterdir()
            ],
            "sync_mirror": self._sync_mirror,
            "recover_mirror": self._recover_mirror,
            "forward_files": lambda: self._listener.address,
            "lazy": lambda: sorted(self._service.endpoint.lazy) if self._service else [],
            "end_sync": self.close,
        }

    @property
    def saves(self) -> Path | None:
        """Where the workers note their checkpoints if the current folder is a mirror."""
        return next((m.saves for m in self.mirrors.values() if m.work == Path.cwd()), None)

    def close(self) -> None:
        """Stop following the mirror, and remove what was on its way."""
        self._outside.close()
        if (service := self._service) is not None:
            service.close()
            for mirror in self.mirrors.values() if self._workers else ():
                mirror.note_use()
                shutil.rmtree(mirror.awaited, ignore_errors=True)
            self._service = self._workers = None

    @cached_property
    def _listener(self) -> WorkerSocket:
        return WorkerSocket(self._answer_worker)

    def _serve(self, request: str, **fields: Any) -> Any:
        if (service := self._service) is None:
            raise OSError(errno.EIO, "the workers of this run have ended")
        answer = service.handlers[request](**fields)
        if request == "settle" and not fields["lacking"]:
            for mirror in self.mirrors.values():
                mirror.unfinished.unlink(missing_ok=True)
        return answer

    def _answer_worker(self, request: str, fields: dict[str, Any]) -> Any:
        if self._workers is None:
            # This host mounts the user's folder, which the launcher serves.
            return self.calls.call("forward", request=request, fields=fields).value
        return self._workers.answer(request, fields)

    def _note_transfer(self) -> None:
        with suppress(OSError):
            if self.control_folder is not None:
                (self.control_folder / control.TRANSFER).touch()

    def _open_mirror(self, original: str, name: str, run: str, number: int | None) -> Any:
        number, self.mirrors[original] = open_mirror(name, Path(original).name, run, number)
        return number, str(self.mirrors[original].work)

    def _call_mirror(self, original: str, method: str, fields: dict[str, Any]) -> Any:
        assert method in _METHODS
        self.close()
        return getattr(self.mirrors[original], method)(**fields)

    def _begin(self, mirror: Mirror, scanner: Scanner, host: int, ahead: float) -> Service:
        endpoint = Endpoint(scanner, host, Journal(mirror.journal), mirror.targets)
        endpoint.clock.ahead_seconds = ahead
        self._service = Service(endpoint, Staging(mirror.awaited), Aside(mirror.held), "own")
        self._service.launcher = self.calls
        return self._service

    def _sync_mirror(
        self, original: str, host: int, ahead: float, ranks: list[int], aliases: dict[str, int]
    ) -> dict[str, Any]:
        """Begin to follow the mirror of the working folder; return what its workers must know."""
        mirror = self.mirrors[original]
        # By now, this run has locked all the mirrors that it needs.
        prune(mirror.root.parent)
        sentinels, watch = mirror.awaited / "sentinels", Writes(mirror.work)
        for folder in (mirror.targets, sentinels):
            folder.mkdir(parents=True, exist_ok=True)
        mirror.unfinished.touch()
        watch.finds_torn = True
        for path in (f"{sentinels}/", f"{mirror.targets}/", *mirror.ours):
            watch.follow(path)
        service = self._begin(mirror, Scanner(watch, mirror.ours), host, ahead)
        service.endpoint.lazy.update(mirror.lazy)
        service.endpoint.tails = Tails(mirror.work)
        service.absolute.add(aliases)
        orders = {path: other.theirs for path, other in self.mirrors.items()}
        self._workers = ForWorkers(service, ranks, original, orders)
        threading.Thread(target=service.follow, daemon=True).start()
        return {"address": self._listener.address, "sentinels": str(sentinels)}

    def _recover_mirror(self, original: str, host: int, ahead: float) -> list[Any]:
        """Offer a mirror's leftovers; return each one's version and the rest of its `Leftover`."""
        mirror = self.mirrors[original]
        mirror.scan()
        scanner = Scanner(Writes(mirror.work, why_blind="no worker runs"), {})
        service, found = self._begin(mirror, scanner, host, ahead), list[Any]()
        service.endpoint.clock.begun_ns = 0
        for path, leftover in mirror.leftovers().items():
            found.append([service.endpoint.adopt(path, leftover.entry), *leftover[1:]])
        for number, (file, path) in enumerate(mirror.held_files().items()):
            version = Change(path, entry_at(file.parent, file.name), f"{host}.held.{number}")
            service.contents.held[version.content_id] = file, version
            found.append([version, "closed", [], ""])
        return found
