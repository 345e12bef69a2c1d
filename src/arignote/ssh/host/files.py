"""An agent's mirrors, and its part in keeping the working folder alike on all hosts."""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from arignote.ssh.channel import Channel, Kind
from arignote.ssh.disk import tree
from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.listing import OURS, entry_at
from arignote.ssh.files.mirror import Mirror
from arignote.ssh.host.external_paths import ExternalPaths
from arignote.ssh.rpc import Calls
from arignote.ssh.sync import serving
from arignote.ssh.sync.absolute_writes import FirstPath
from arignote.ssh.sync.disk import Disk, file_time_ns
from arignote.ssh.sync.ending import Ending
from arignote.ssh.sync.endpoint import Folder
from arignote.ssh.sync.listener import WorkerSocket
from arignote.ssh.sync.placeholders import AWAITED, Placeholders
from arignote.ssh.sync.service import Service

_CLOSE_SECONDS = 2.0
_METHODS = ("scan", "compare", "prepare", "commit")


class Files:
    """`handlers` has the launcher's requests, which come one after the other."""

    def __init__(self, channel: Channel) -> None:
        self.calls = Calls(
            partial(channel.send, Kind.FILES),
            "the launcher",
            {
                "read": lambda **fields: serving.read(self._service.folder, **fields),
                "digests": lambda **fields: serving.digests(self._service.folder, **fields),
                "lacks_new": self._lacks_new,
                "find": lambda path: self._service.find(path),
                "for_worker": lambda name, fields: self._service.for_workers[name](**fields),
            },
        )
        self.mirrors: dict[str, Mirror] = {}
        """By the launcher's paths of their folders."""
        self._started: Service | None = None
        self._begun_ns = 0
        self._outside = ExternalPaths(channel, self.mirrors)
        self.handlers: dict[str, Callable[..., Any]] = {
            **self._outside.handlers,
            "open_mirror": self._open_mirror,
            "mirror": self._call_mirror,
            "saves": lambda original: [
                str(link.readlink()) for link in self.mirrors[original].saves.iterdir()
            ],
            "sync_mirror": self._sync_mirror,
            "sync_original": self._sync_original,
            "forward_files": lambda: self._listener.address,
            "publish_all": self._publish_all,
            "check_reads": lambda: self._service.pull("", 0, applies=False),
            "awaited": lambda: sorted(self._service.folder.awaited),
            "plan_return": self._plan_return,
            "return_files": lambda may_be_torn: self._ending.carry_out(may_be_torn),
            "settle": self._settle,
            "end_sync": self.close,
        }

    @property
    def saves(self) -> Path | None:
        """Where the workers note their checkpoints if the current folder is a mirror."""
        return next((one.saves for one in self.mirrors.values() if one.work == Path.cwd()), None)

    def close(self) -> None:
        """Remove the placeholders, and give the user's folder what they have displaced."""
        self._outside.close()
        if (service := self._started) is None:
            return
        self._started, folder = None, service.folder
        # The lock is never released, so no thread changes the folder anymore.
        folder.lock.acquire(timeout=_CLOSE_SECONDS)
        if service.first_path is not None:
            service.first_path.close()
        folder.close()
        for path in (f"{OURS}/aside", OURS):
            with suppress(OSError):
                (folder.root / path).rmdir()

    @property
    def _service(self) -> Service:
        if self._started is None:
            raise OSError(errno.EIO, "the workers of this run have ended")
        return self._started

    @cached_property
    def _listener(self) -> WorkerSocket:
        return WorkerSocket(self._answer_worker)

    def _answer_worker(self, request: str, fields: dict[str, Any]) -> Any:
        if self._started is None:
            # This host mounts the user's folder, which has its agent on the launcher's host.
            return self.calls.call("forward", request=request, fields=fields).value
        return self._started.for_workers[request](**fields)

    def _open_mirror(self, original: str, name: str, run: str, number: int | None) -> Any:
        mirror = self.mirrors[original] = Mirror(name, Path(original).name, run, number)
        return mirror.number, str(mirror.work)

    def _call_mirror(self, original: str, method: str, fields: dict[str, Any]) -> Any:
        assert method in _METHODS
        return getattr(self.mirrors[original], method)(**fields)

    def _sync_mirror(
        self, original: str, host: int, ranks: list[int], first: str, ahead_seconds: float
    ) -> dict[str, Any] | None:
        """Begin to follow the mirror of the working folder, or go on after a lost agent.

        Returns None if the mirror has been lost too, as in a container that was replaced.
        """
        self.close()
        if not (mirror := self.mirrors[original]).is_of_this_run:
            return None
        awaited = mirror.root / "awaited"
        if not mirror.journal.exists():
            shutil.rmtree(awaited, ignore_errors=True)
        placeholders = Placeholders(mirror.work, awaited, Aside(awaited / "aside"), "old")
        disk = Disk(mirror.work, mirror.ours, is_watched=True)
        folder = Folder(disk, placeholders, host, ahead_seconds, mirror.journal)
        return self._start(folder, ranks, original, first)

    def _sync_original(
        self,
        root: str,
        listing: str,
        host: int,
        ranks: list[int],
        label: str,
        is_watched: bool,
        first: str,
    ) -> dict[str, Any]:
        """Begin to follow the user's folder, whose tree is in the file `listing`."""
        self.close()
        with Path(listing).open("rb") as file:
            disk = Disk(Path(root), tree.read(file), is_watched=is_watched)
        ours = Path(root, OURS)
        awaited = ours / f"{AWAITED}{os.getpid()}-{time.time_ns()}"
        placeholders = Placeholders(Path(root), awaited, Aside(ours / "aside"), label)
        folder = Folder(disk, placeholders, host, 0.0, None)
        return self._start(folder, ranks, root, first)

    def _start(self, folder: Folder, ranks: list[int], original: str, first: str) -> dict[str, Any]:
        begun_ns, first_path = file_time_ns(), None
        if first:
            first_path = FirstPath(Path(first), folder.root, begun_ns, folder.placeholders)
        self._begun_ns = begun_ns
        orders = {path: one.theirs for path, one in self.mirrors.items()}
        self._started = Service(folder, self.calls, ranks, original, orders, first_path)
        return {"address": self._listener.address, "begun_ns": begun_ns}

    def _publish_all(self, is_thorough: bool) -> dict[str, Any]:
        """Send the last changes; return what else has been written under the first host's path."""
        service = self._service
        service.publish({}, is_thorough=is_thorough)
        if is_thorough:
            # Nobody would look for a result beside the mirror.
            service.mention_elsewhere(f"{service.folder.root.parent}/")
        return service.first_path.others() if service.first_path else {}

    def _lacks_new(self, paths: list[str]) -> list[str]:
        """Return those of these absolute paths at which the run has written nothing here."""
        entries = {path: entry_at(Path("/"), path[1:]) for path in paths}
        return [path for path, one in entries.items() if not one or one.ctime_ns < self._begun_ns]

    def _plan_return(self, labels: list[str]) -> list[tuple[int, int]]:
        self._service.pull("", 0)
        self._ending = Ending(self._service.folder, self._service.fetcher, labels)
        return self._ending.plan()

    def _settle(self, original: str, lacking: list[str], contested: list[str]) -> None:
        """Note which files have come back: all but those with the `lacking` tokens."""
        folder, left = self._service.folder, set(lacking)
        with folder.lock:
            versions = filter(None, map(folder.shown, list(folder.versions.living)))
            paths = [one.path for one in versions if one.token not in left]
            written = {path: entry for path in paths if (entry := folder.disk.get(path))}
        self.mirrors[original].settle(written, contested)
