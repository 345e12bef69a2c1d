"""The launcher's side of the cycle: the user's folder, the broker, and the flows to the mirrors."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.ssh.connection import AgentConnection, Event, LostHostError
from arignote.ssh.disk.backups import Aside, label_of
from arignote.ssh.disk.changes import HOME, Why
from arignote.ssh.disk.listing import OURS, Listing, is_plain
from arignote.ssh.disk.staging import Staging
from arignote.ssh.hosts import Hosts
from arignote.ssh.protocol.disk import Launcher
from arignote.ssh.rpc.interfaces import Server
from arignote.ssh.sync.broker import Broker
from arignote.ssh.sync.endpoint import Endpoint
from arignote.ssh.sync.flow import Flow
from arignote.ssh.sync.for_workers import ForWorkers
from arignote.ssh.sync.listener import WorkerSocket
from arignote.ssh.sync.listing_order import Orders
from arignote.ssh.sync.logs import Logs
from arignote.ssh.sync.notices import Notices
from arignote.ssh.sync.requests import Cycle, Requests
from arignote.ssh.sync.scanner import Scanner
from arignote.ssh.sync.service import Service
from arignote.ssh.sync.traffic import Traffic, clock_ahead
from arignote.ssh.sync.waits import Waits
from arignote.ssh.worker.protocol import Workers


class Session:
    """The cycle between the user's folder and some mirrors, until `close`.

    Args:
        scanner: follows the user's folder.
        ranks: the workers of each disk by its name, beginning with the user's folder.

    Attributes:
        setups: for each host, the arguments of its workers' `agent_client.Agent`.
        count: is called with the number of bytes that have travelled.
    """

    def __init__(self, hosts: Hosts, scanner: Scanner, ranks: Mapping[str, Sequence[int]]) -> None:
        self._hosts, self.ranks, self.names, self.root = hosts, ranks, list(ranks), scanner.root
        home, ours = Endpoint(scanner), self.root / OURS
        self.service = Service(
            home, Staging(ours), Aside(ours / "aside"), label_of(self.names[HOME])
        )
        calls = {disk: hosts.by_name[name].calls for disk, name in enumerate(ranks) if disk != HOME}
        lowest = [min(some, default=-1) for some in ranks.values()]
        self.broker = Broker(home, lowest)
        self.broker.is_lost = lambda disk: disk != HOME and bool(calls[disk].why_closed)
        home.on_report = lambda: self.broker.submit(HOME, home.take_report())
        self.logs = Logs(self.broker, self.service.transition)
        self.notices = Notices(self.names, lowest.index(0) if 0 in lowest else HOME, self._say)
        self.broker.on_lost_edit = self.notices.lost_edit
        self.broker.on_resent = self.notices.resent
        self._waits = Waits(self.broker, self.logs, self.notices)
        self._cycle = Cycle(
            self.broker, self.service.contents, self.logs, self.notices, self._waits, self._order
        )
        self.disks, self.flows = self._cycle.disks, self._cycle.flows
        self.setups: dict[str, dict[str, Any]] = {}
        self.count: Callable[[int], None] = lambda _: None
        self._orders, self._originals = Orders(), {str(self.root)}
        self._listener: WorkerSocket | None = None
        self._inbound: list[threading.Thread] = []
        self.disks.append(self.service)
        self.service.launcher = Requests(self._cycle, HOME)
        for disk, name in enumerate(self.names[1:], 1):
            self.disks.append(hosts.by_name[name].agent.disk)
            calls[disk].server = Server[Launcher](Launcher, Requests(self._cycle, disk))
            for ends in ((disk, HOME), (HOME, disk)):
                flow = Flow(self.broker, self.disks, *ends, lambda size: self.count(size))
                self.flows[ends] = flow
            self._inbound.append(self._start(self.flows[disk, HOME].run))

    def serve_workers(
        self,
        paths: Mapping[str, str],
        external: Mapping[str, Mapping[str, str]],
        lazy: Listing,
        hard_linked: Collection[str],
    ) -> None:
        """Let changes flow in both directions. If a host is lost, the attempt will find that.

        Args:
            paths: the working folder of each host.
            outside: for each mirror's host, its further `originals`; see `agent_client.Agent`.
            lazy: the checkpoints that the user's folder has at the start.
        """
        root, home = str(self.root), self.broker.home
        home.hard_linked.update(hard_linked)
        self._originals.update(path for some in external.values() for path in some.values())
        inodes = {root: self.root.stat().st_ino}
        with suppress(LostHostError):
            found = self._hosts.each(
                lambda connection: connection.agent.host.inode(), self.names[1:]
            )
            inodes |= {paths[name]: inode for name, inode in found.items()}
        self.service.absolute.add(inodes)
        workers = ForWorkers(self.service, self.ranks[self.names[HOME]], root, {})
        listener = self._listener = WorkerSocket(Server[Workers](Workers, workers))
        ctimes = {f"{entry.size} {entry.mtime_ns}": entry.ctime_ns for entry in lazy.values()}

        def begin(connection: AgentConnection) -> None:
            name, own = connection.name, paths[connection.name]
            setup: dict[str, Any] = {
                "address": listener.address,
                "root": own,
                "begun_ns": home.clock.begun_ns,
            }
            setup["aliases"] = [alias for alias in inodes if alias != own]
            setup["originals"] = {own: root, **external.get(name, {})}
            with suppress(LostHostError):
                if name in self.names[1:]:
                    disk = self.names.index(name)
                    ahead, _ = clock_ahead(connection.agent.host.clock)
                    setup["address"], setup["sentinels"] = connection.agent.mirrors.follow(
                        root, disk, ahead, self.ranks[name], inodes
                    )
                    setup["ctimes"] = ctimes
                    self._start(self.flows[HOME, disk].run)
                elif connection.is_remote:
                    connection.calls.server = listener.server
                    setup["address"] = connection.agent.mirrors.forward_workers()
            self.setups[name] = setup

        self._hosts.each(begin)
        agents = [connection.agent.mirrors for connection in self._hosts.connections]
        traffic = Traffic(self.broker, self.disks, agents, self.flows.values(), lazy)
        self.count, self._cycle.backlog_seconds = traffic.count, traffic.backlog_seconds
        self._start(traffic.run)
        self._hosts.beside(self._send_edits)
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
        if self._listener is not None:
            self._listener.close()

    def _send_edits(self) -> None:
        """What the user has changed during the first copy must be there before a worker starts."""
        self.service.publish([""] if self.broker.home.watch.why_unwatched else [])
        # The first barrier reports a file that cannot arrive.
        with suppress(OSError):
            self.drain(range(len(self.disks)))

    def _order(self, original: str, folder: str, names: list[str]) -> list[str]:
        if original not in self._originals or (folder and not is_plain(folder[:-1])):
            return names
        return self._orders.of(Path(original, folder), names)

    def _say(self, line: str) -> None:
        """Print a line from any thread."""
        self._hosts.events.put(Event("", "said", {"line": line}))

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
