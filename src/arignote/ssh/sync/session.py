"""The launcher's side of one folder's cycle: its service, the broker, and the mirrors' flows."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

from arignote.ssh.connection import Event
from arignote.ssh.disk.backups import Aside, label_of
from arignote.ssh.disk.changes import HOME, Why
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
from arignote.ssh.sync.requests import Cycle, Requests
from arignote.ssh.sync.scanner import Scanner
from arignote.ssh.sync.service import Service
from arignote.ssh.sync.traffic import Traffic
from arignote.ssh.sync.waits import Waits


class Session:
    """The cycle between the user's folder and some mirrors, until `close`.

    Args:
        scanner: follows the user's folder.
        ranks: the workers of each disk by its name, beginning with the user's folder.

    Attributes:
        count: is called with the number of bytes that have travelled.
    """

    def __init__(
        self, hosts: Hosts, original: Original, scanner: Scanner, ranks: Mapping[str, Sequence[int]]
    ) -> None:
        self._hosts, self.original, self.ranks, self.names = hosts, original, ranks, list(ranks)
        self.root, home, ours = original.root, Endpoint(scanner), original.working / OURS
        staging = Staging(ours, original.other_file_system())
        self.service = Service(home, staging, Aside(ours / "aside"), self.label_of(HOME))
        calls = {disk: hosts.by_name[name].calls for disk, name in enumerate(ranks) if disk != HOME}
        lowest = [min(some, default=-1) for some in ranks.values()]
        self.broker = Broker(home, lowest)
        self.broker.is_lost = lambda disk: disk != HOME and bool(calls[disk].why_closed)
        home.on_report = lambda: self.broker.submit(HOME, home.take_report())
        self.logs = Logs(self.broker, self.service.transition)
        first = lowest.index(0) if 0 in lowest else HOME
        self.notices = Notices(self.names, first, original.prefix, self._say)
        self.broker.unknown.on_deferred = self.notices.deferred
        self.broker.on_lost_edit = self.notices.lost_edit
        self.broker.on_resent = self.notices.resent
        self._waits = Waits(self.broker, self.logs, self.notices)
        self.cycle = Cycle(self.broker, self.service.contents, self.logs, self.notices, self._waits)
        self.cycle.of_run.append(self.cycle)
        self.disks, self.flows = self.cycle.disks, self.cycle.flows
        self.count: Callable[[int], None] = lambda _: None
        self._inbound: list[threading.Thread] = []
        self.disks.append(self.service)
        self.service.launcher = Requests(self.cycle, HOME)
        for disk, its in calls.items():
            self.disks.append(stub(Disk, partial(its.call, key=original.key)))
            its.servers[original.key] = Server[Launcher](Launcher, Requests(self.cycle, disk))
            for ends in ((disk, HOME), (HOME, disk)):
                flow = Flow(self.broker, self.disks, *ends, lambda size: self.count(size))
                self.flows[ends] = flow
            self._inbound.append(self._start(self.flows[disk, HOME].run))

    def label_of(self, disk: int) -> str:
        """Return the folder in `aside` for the files of a disk."""
        return f"{label_of(self.names[disk])}{self.original.prefix}".rstrip("/")

    def follow(self, lazy: Listing) -> None:
        """Let changes flow in both directions; `lazy` has the checkpoints of the user's folder."""
        for disk in range(HOME + 1, len(self.disks)):
            self._start(self.flows[HOME, disk].run)
        agents = [connection.agent.mirrors for connection in self._hosts.connections]
        traffic = Traffic(self.broker, self.disks, agents, self.flows.values(), lazy)
        self.count, self.cycle.backlog_seconds = traffic.count, traffic.backlog_seconds
        self._start(traffic.run)
        # What the user has changed during the first copy must be there before a worker starts.
        self.service.publish([""] if self.broker.home.watch.why_unwatched else [])
        # The first barrier reports a file that cannot arrive.
        with suppress(OSError):
            self.drain(range(len(self.disks)))
        self._start(self.service.follow)

    def drain(self, disks: Collection[int]) -> None:
        """Wait until these disks have all that can still reach them."""
        broker = self.broker

        def is_moving(disk: int, path: str) -> bool:
            if broker.is_lost(disk) or broker.is_lost(broker.heads[path].disk):
                return False
            task = broker.tasks[HOME].get(path) or broker.tasks[disk][path]
            return task.problem in ("", Why.LATER)

        self._waits.wait(
            disks,
            lambda path: any(
                path in broker.tasks[disk] and is_moving(disk, path) for disk in disks
            ),
        )

    def join_flows(self) -> None:
        """Once the broker is closed, wait until no flow changes the user's folder anymore."""
        for thread in self._inbound:
            thread.join()

    def close(self) -> None:
        """End the flows, and remove what was on its way."""
        self.broker.close("the workers of this run have ended")
        self.service.close()

    def _say(self, line: str) -> None:
        """Print a line from any thread."""
        self._hosts.events.put(Event("", Said(line)))

    def _start(self, function: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            try:
                function()
            except Exception:
                # Without this thread, the workers would wait forever.
                self._say(f"our code that copies files has crashed\n{traceback.format_exc()}")
                self.broker.close("our code that copies files has crashed")

        (thread := threading.Thread(target=run, daemon=True)).start()
        return thread
