"""Set up the launcher's side of syncing one directory with its copies on the remote hosts."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

from arignote.ssh.connection import Event
from arignote.ssh.disk.backups import Aside, label_of
from arignote.ssh.disk.changes import HOME, ProblemKind
from arignote.ssh.disk.listing import OURS, Listing
from arignote.ssh.disk.original import Original
from arignote.ssh.disk.staging import Staging
from arignote.ssh.hosts import Hosts
from arignote.ssh.protocol.disk import Disk, Launcher
from arignote.ssh.protocol.events import Said
from arignote.ssh.rpc.interfaces import Server, stub
from arignote.ssh.sync.broker import Broker
from arignote.ssh.sync.endpoint import Endpoint
from arignote.ssh.sync.flow import Flow
from arignote.ssh.sync.logs import Logs
from arignote.ssh.sync.notices import Notices
from arignote.ssh.sync.requests import Cycle, Requests, SharedRunState
from arignote.ssh.sync.scanner import Scanner
from arignote.ssh.sync.service import Service
from arignote.ssh.sync.siblings import Siblings
from arignote.ssh.sync.traffic import Traffic
from arignote.ssh.sync.waits import Waits
from arignote.ssh.sync.withheld_uses import WithheldUses


class Session:
    """Synchronizes one local directory with its remote copies until `close` is called.

    Args:
        scanner: detects changes in the local directory.
        ranks: the ranks that use each copy of the directory, by host name, local copy first.
        lazy: the checkpoints of the local directory.

    Attributes:
        counters: each is called with the number of bytes transferred.
    """

    def __init__(
        self,
        hosts: Hosts,
        original: Original,
        scanner: Scanner,
        ranks: Mapping[str, Sequence[int]],
        lazy: Listing,
        run: SharedRunState,
    ) -> None:
        self._hosts, self.original, self.ranks, self.names = hosts, original, ranks, list(ranks)
        self.root, ours = original.root, original.working / OURS
        home: Endpoint = Endpoint(scanner, lambda: self.broker.submit(HOME, home.take_report()))
        staging = Staging(ours, original.other_file_system())
        self.service = Service(home, staging, Aside(ours / "aside"), self.label_of(HOME), None)
        calls = {disk: hosts.by_name[name].calls for disk, name in enumerate(ranks) if disk != HOME}
        lowest = [min(some, default=-1) for some in ranks.values()]
        first = lowest.index(0) if 0 in lowest else HOME
        self.notices = Notices(self.names, first, original.short_prefix, self._say)

        def is_lost(disk: int) -> bool:
            return disk != HOME and bool(calls[disk].why_closed)

        self.broker: Broker = Broker(home, lowest, self.notices, is_lost, 1e9 * run.most_gb)
        self.logs = Logs(self.broker, self.service.transition)
        self._waits = Waits(self.broker, self.logs, self.notices)
        self.siblings = Siblings(self.broker, original, self.notices, run.most_gb, run.has_missed)
        mirrors = (stub(Disk, partial(its.call, key=original.key)) for its in calls.values())
        self.disks: list[Disk] = [self.service, *mirrors]
        ways = [ends for disk in calls for ends in ((disk, HOME), (HOME, disk))]
        self.flows = {ends: Flow(self.broker, self.disks, *ends, self._count) for ends in ways}
        agents = [connection.agent.mirrors for connection in hosts.connections]
        self._traffic = Traffic(self.broker, self.disks, agents, self.flows.values(), lazy)
        self.counters: list[Callable[[int], None]] = [self._traffic.count]
        self._withheld = WithheldUses(
            hosts.inputs, original, self.names, self.disks, home.clock.begun_ns
        )
        self.cycle = Cycle(
            self.broker,
            self.service.contents,
            self.logs,
            self.notices,
            self._waits,
            self.siblings,
            self._withheld,
            self.disks,
            self.flows,
            self._traffic,
            run,
        )
        run.cycles.append(self.cycle)
        self.service.launcher = Requests(self.cycle, HOME)
        for disk, its in calls.items():
            its.servers[original.key] = Server[Launcher](Launcher, Requests(self.cycle, disk))
        self._inbound = [self._start(self.flows[disk, HOME].run) for disk in calls]

    def label_of(self, disk: int) -> str:
        """Return the subdirectory of `.arignote/aside` that holds a host's backed-up files."""
        return f"{label_of(self.names[disk])}{self.original.prefix}".rstrip("/")

    def follow(self) -> None:
        """Start syncing in both directions, and wait for the changes that are already pending."""
        for disk in range(HOME + 1, len(self.disks)):
            self._start(self.flows[HOME, disk].run)
        self._start(self._traffic.run)
        # Changes that the user made during the initial upload must arrive before workers start.
        self.service.publish([""] if self.broker.home.watch.why_unwatched else [])
        # Ignore errors here, because the first barrier reports any file that cannot be sent.
        with suppress(OSError):
            self.drain(range(len(self.disks)))
        self._start(self.service.follow)

    def drain(self, disks: Collection[int]) -> None:
        """Wait until these hosts have received all pending changes that can still be delivered."""
        broker = self.broker

        def is_moving(disk: int, path: str) -> bool:
            if broker.is_lost(disk) or broker.is_lost(broker.heads[path].disk):
                return False
            task = broker.tasks[HOME].get(path) or broker.tasks[disk][path]
            return task.problem in ("", ProblemKind.LATER)

        self._waits.wait(
            disks,
            lambda path: any(
                path in broker.tasks[disk] and is_moving(disk, path) for disk in disks
            ),
        )

    def join_flows(self) -> None:
        """Wait for the download threads to exit. The broker must be closed first."""
        for thread in self._inbound:
            thread.join()

    def close(self) -> None:
        """Stop syncing and discard incomplete transfers."""
        self.broker.close("the workers of this run have already exited")
        self.service.close()
        self._withheld.close()

    def _count(self, size: int) -> None:
        for count in self.counters:
            count(size)

    def _say(self, line: str) -> None:
        """Queue a message for printing. This is safe to call from any thread."""
        self._hosts.events.put(Event("", Said(line)))

    def _start(self, function: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            try:
                function()
            except Exception:
                # Without this thread, the workers would wait forever.
                self._say(f"file sync crashed with an internal error:\n{traceback.format_exc()}")
                self.broker.close("file sync crashed with an internal error")

        (thread := threading.Thread(target=run, daemon=True)).start()
        return thread
