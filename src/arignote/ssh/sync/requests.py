"""The launcher's answers to the disks. Most of them wait until the flows have done their tasks."""

from __future__ import annotations

import errno
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from arignote.base.errors import shorten
from arignote.ssh.connection import with_advice
from arignote.ssh.disk.journal import ABSENT
from arignote.ssh.disk.listing import is_log, is_of_each_host, is_plain, parent_of
from arignote.ssh.disk.privacy import why_it_stays
from arignote.ssh.files.pieces import STALE
from arignote.ssh.rpc import Calls
from arignote.ssh.sync.broker import Broker, Task
from arignote.ssh.sync.changes import HOME, LATER, OPEN, Change
from arignote.ssh.sync.contents import Contents
from arignote.ssh.sync.flow import Flow
from arignote.ssh.sync.logs import Logs
from arignote.ssh.sync.notices import Notices
from arignote.ssh.sync.tails import Lines

_LONG_SECONDS, _LOCKED_SECONDS = 5.0, 60.0
_MOST_NAMED = 1000
_STUCK_SECONDS = 300.0
"""We wait so long for a file that is being written again, or for a disk that puts a change off."""


class Requests:
    """Any thread may call these methods.

    Attributes:
        disks: the requests of `service.py` on each disk.
        flows: by their source and target.
        backlog_seconds: how long a worker may have to wait for files.
    """

    def __init__(self, broker: Broker, contents: Contents, logs: Logs, notices: Notices) -> None:
        self._broker, self._contents, self._logs, self._notices = broker, contents, logs, notices
        self.disks: list[Calls] = []
        self.flows: dict[tuple[int, int], Flow] = {}
        self.backlog_seconds: Callable[[], float] = float
        self._fetching: dict[tuple[int, str], threading.Lock] = defaultdict(threading.Lock)
        self._owners: dict[str, tuple[int, float]] = {}
        """For each lock file, the disk on which it was last taken, and when."""
        self._locking = threading.Lock()

    def handlers(self, host: int) -> dict[str, Callable[..., Any]]:
        """Return the requests that a disk can make."""
        waiting = self.barrier, self.catch_up, self.flush, self.fetch, self.lock
        methods = self.publish, self.try_barrier, *waiting
        own = {method.__name__: partial(method, host) for method in methods}
        return {
            **own,
            "is_under_way": lambda key: key in self.flows[host, HOME].staged,
            "backlog": lambda: self.backlog_seconds(),
        }

    def publish(
        self, host: int, news: Mapping[str, Any], count: int, lines: list[Any], data: bytes = b""
    ) -> list[str]:
        """Take a mirror's changes and its logs' new lines; return the logs whose lines wait."""
        broker = self._broker
        with broker.changed:
            if broker.why_closed:
                raise OSError(errno.EIO, broker.why_closed)
            broker.home.refresh()
            if news:
                broker.submit(host, **news)
            for fields, offset, starts_anew, size in lines:
                self._logs.add(
                    Lines(broker.checked(host, fields), offset, starts_anew, data[:size])
                )
                data = data[size:]
            broker.seen[host] = count
            return list(self._logs.waiting)

    def try_barrier(self, host: int, why_blind: str) -> float | None:
        """Like `barrier`, but return None if it may have to wait, and so needs a thread."""
        if why_blind:
            self._notices.blind(host, why_blind)
        with self._broker.changed:
            # The user may have changed a file, also if no worker runs here.
            self._broker.home.refresh()
            # Logs may stay open on several hosts for the whole run.
            tasks = (item for tasks in self._broker.tasks for item in tasks.items())
            is_idle = all(task.problem == OPEN and is_log(path) for path, task in tasks)
            return self.backlog_seconds() if is_idle and not self._logs.waiting else None

    def barrier(self, _: int) -> float:
        """Wait until all disks have all changes so far; return the `backlog_seconds`.

        Each worker asks after torch's own barrier, and all wait for the same files. So none of
        them waits for another in a collective meanwhile.
        """
        self.wait(range(len(self.disks)), lambda _: True)
        return self.backlog_seconds()

    def catch_up(self, host: int, path: str, how: str) -> bool:
        """Let a disk get what the others have done to a path; return whether there was anything.

        Args:
            how: "looks" and "reads" concern the path itself, "lists" also the names in it, and
                "moves" all that lies below it.
        """
        if path.startswith("/") or ".." in path.split("/"):
            return False
        broker, folder = self._broker, path and f"{path}/"
        before = broker.heads.get(path)

        def look(disk: Calls) -> bool:
            with suppress(OSError):
                return bool(disk.call("look", path=path, reads=how == "reads").value)
            return False

        def matters(other: str) -> bool:
            is_within = other.startswith(folder) if how == "moves" else parent_of(other) == folder
            return folder.startswith(f"{other}/") or (is_within and how in ("lists", "moves"))

        first, *rest = (disk for number, disk in enumerate(self.disks) if number != host)
        with ThreadPoolExecutor(len(self.disks)) as pool:
            answers = pool.map(look, rest)
            exists = any([look(first), *answers])
        has_waited = self.wait([host], matters)
        if exists and how == "reads":
            with broker.changed:
                head = broker.head(path) if is_plain(path) else Change(path)
                is_secret = host != HOME and why_it_stays(
                    broker.home.root, path, head.entry or ABSENT
                )
                is_cached = not (head.entry or broker.head(parent_of(path)[:-1]).entry)
                if is_secret or (is_cached and "/" in path):
                    self._notices.missed[path] = None
        return has_waited or broker.heads.get(path) is not before

    def flush(self, _: int, path: str | None) -> None:
        """Wait until all disks agree on a path; without one, until all files are at home."""
        if path is None:
            self.wait([HOME], lambda _: True)
        else:
            self.wait(range(len(self.disks)), lambda other: f"{other}/".startswith(f"{path}/"))

    def lock(self, host: int, path: str) -> bool:
        """A worker has locked its copy of a file; return False if another host holds that lock."""
        with self._locking:
            owner, since = self._owners.get(path, (host, 0.0))
            if owner != host and is_plain(path) and self._holds(owner, path):
                if time.monotonic() - since > _LOCKED_SECONDS:
                    self._notices.once(host, f"waits for another host to unlock {path}")
                return False
            self._owners[path] = host, time.monotonic()
        if owner != host:
            self.catch_up(host, "", "moves")
        return True

    def fetch(self, host: int, path: str, waits: bool) -> str:
        """Replace a mirror's placeholder by the file in the user's folder; return any problem."""
        broker, begun = self._broker, time.monotonic()
        while is_plain(path):
            self.wait([HOME, host], path.__eq__)
            with broker.changed:
                version, seen = broker.home.shown(path), broker.seen[host]
            if not version.is_file:
                break
            with self._fetching[host, path], self._waiting():
                problem = self._deliver(host, version, seen)
            waited = time.monotonic() - begun
            if problem not in (STALE, LATER) or waited > _STUCK_SECONDS:
                return "" if problem == OPEN else with_advice(problem)
            if problem == STALE and not waits:
                break
            if waited > _LONG_SECONDS:
                self._notices.once(host, f"waits until {path} is closed")
            time.sleep(0.05)
        return ""

    def wait(self, hosts: Collection[int], matters: Callable[[str], bool]) -> bool:
        """Wait until these disks have the changes so far to the paths that matter.

        Nobody waits for a file that is open on either side, since its writer may be waiting for us.
        If a host is lost, the launcher ends the workers, which must not fail before for its files.

        Returns:
            Whether there was anything to wait for.

        Raises:
            OSError: a disk cannot take or give a file.
        """
        broker, begun, has_waited = self._broker, time.monotonic(), False
        with broker.changed, ExitStack() as stack:
            self._logs.flush()
            limit, stuck_at = next(broker.numbers), begun + _STUCK_SECONDS
            while pending := self._pending(hosts, matters, limit):
                if not has_waited:
                    stack.enter_context(self._waiting())
                has_waited, now = True, time.monotonic()
                heads = [broker.heads[path] for _, path, _ in pending]
                if broker.why_closed:
                    raise OSError(errno.EIO, broker.why_closed)
                if not all(task.problem == LATER for _, _, task in pending):
                    stuck_at = now + _STUCK_SECONDS
                elif now > stuck_at:
                    paths = shorten([head.path for head in heads])
                    raise OSError(errno.EBUSY, f"{paths} cannot be replaced: stop changing it")
                if now - begun > _LONG_SECONDS:
                    self._notices.slow(list(dict.fromkeys(heads)))
                broker.changed.wait(1.0)
                if self._logs.waiting:
                    self._logs.flush()
                    limit = limit if self._logs.waiting else next(broker.numbers)
        return has_waited

    def _holds(self, host: int, path: str) -> bool:
        with suppress(OSError):
            return bool(self.disks[host].call("is_locked", path=path).value)
        return True  # That host is lost, so the launcher is about to end the workers.

    def _pending(
        self, hosts: Collection[int], matters: Callable[[str], bool], limit: int
    ) -> Sequence[tuple[int, str, Task]]:
        broker, found = self._broker, []
        for host in hosts:
            for path, own in broker.tasks[host].items():
                if own.since > limit or not matters(path):
                    continue
                # A mirror only gets what the user's folder has.
                disk = HOME if path in broker.tasks[HOME] else host
                task, writer = broker.tasks[disk][path], broker.heads[path].host
                is_lost = self.disks[disk].why_closed or self.disks[writer].why_closed
                if task.problem in ("", LATER) or is_lost:
                    found.append((disk, path, task))
                    if len(found) == _MOST_NAMED:
                        return found
                elif task.problem == OPEN and not (
                    is_log(path) or path.endswith(".lock") or is_of_each_host(path)
                ):
                    self._notices.blocked(disk, path)
                elif task.problem not in (OPEN, STALE):
                    raise OSError(errno.EIO, self._notices.failed(disk, path, task.problem))
        return found

    def _deliver(self, host: int, version: Change, seen: int) -> str:
        key, disk = version.content_id, self.disks[host]
        if disk.call("offer", versions=[version]).value != [True]:
            self._notices.fetching(host, version)
        with self._contents.pinned(key):
            if problems := self.flows[HOME, host].stage([version], lambda _: True):
                return problems[key]
        return str(disk.call("deliver", version=version, seen=seen).value)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Tell the flows that a worker waits."""
        broker = self._broker
        with broker.changed:
            broker.waiters += 1
            broker.changed.notify_all()
        try:
            yield
        finally:
            with broker.changed:
                broker.waiters -= 1
