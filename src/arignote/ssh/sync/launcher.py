"""The launcher's steps for one start of the workers: connect the agents, and collect the files."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import ArignoteError, quantity, shorten
from arignote.base.files import memory_file
from arignote.launch.hosts import Host
from arignote.ssh.connection import AgentConnection, Event, LostHostError
from arignote.ssh.console import Console
from arignote.ssh.disk import tree
from arignote.ssh.disk.listing import entry_at, is_log, is_plain, is_same, listing_in
from arignote.ssh.files.mirror_set import MirrorSet
from arignote.ssh.files.refusals import rsync_command
from arignote.ssh.hosts import Hosts
from arignote.ssh.sync.broker import Hub

_LINES = {
    "conflicts": "two hosts, or a host and you, have written {}; the other version is in {}",
    "deleted": "another host has deleted {}; your version is in {}",
    "replaced": "the workers have ended early, and another host has overwritten {}; yours is in {}",
    "links": "a link from another host leads out of this folder: {}; it is now in {}",
}
_CLOCK_TRIALS = 3


class Sync:
    """Only the main thread calls these methods.

    Args:
        copies: the mirrors of the working folder.
        paths: the working folder of each host.
        outside: for each mirror's host, its further `originals`; see `worker.agent.Agent`.

    Attributes:
        setups: for each host, the arguments of its workers' `worker.agent.Agent`.
    """

    def __init__(
        self,
        hosts: Hosts,
        console: Console,
        placed: Sequence[Host],
        copies: MirrorSet,
        paths: Mapping[str, str],
        outside: Mapping[str, Mapping[str, str]],
    ) -> None:
        self._hosts, self._console, self._copies, self._paths = hosts, console, copies, paths
        self._root, self._first = str(copies.root), paths[placed[0].name]
        sharing = [host.name for host in placed if host.name not in copies.names]
        # If no worker uses the user's folder, its changes are the user's, and win.
        self._user = sharing[0] if sharing else "this host"
        self._ranks: dict[str, list[int]] = {} if sharing else {self._user: []}
        """The workers of each disk, in the order of the hosts."""
        ranks = iter(range(sum(host.slots for host in placed)))
        for host in placed:
            disk = self._user if host.name in sharing else host.name
            self._ranks.setdefault(disk, []).extend(next(ranks) for _ in range(host.slots))
        self._disks = list(self._ranks)
        self._outside = outside
        originals = {self._root, *(path for some in outside.values() for path in some.values())}
        self._hub = Hub(self._disks, self._disks.index(self._user), originals, self._say)
        self._hub.is_watched = not any(hosts.by_name[name].is_remote for name in sharing)
        self._connected: dict[str, AgentConnection] = {}
        self.setups: dict[str, dict[str, Any]] = {}

    def begin(self) -> None:
        """Let the agents follow their folders. If a host is lost, the attempt will find that."""
        own, _ = self._hosts.beside(self._begin_here, self._begin_on, self._copies.names)
        for name, link in self._hosts.by_name.items():
            if name not in self._copies.names:
                first = self._first if self._first != self._root else ""
                self.setups[name] = own | {"root": self._root, "first": first}
                self.setups[name]["originals"] = {self._root: self._root}
                if link.is_remote:
                    with suppress(LostHostError):
                        self._hub.connect(link, None)
                        self.setups[name]["address"] = link.call("forward_files")

    def name_missing_files(self, host: str) -> None:
        """Name the files that a host lacked, since compiled code fails without asking for one."""
        links = self._connected | {self._user: self._hosts.helper}
        name = host if host in self._copies.names else self._user
        with suppress(LostHostError, KeyError):
            if paths := [path for path in links[name].call("awaited") if not is_log(path)]:
                self._console.say(
                    f"{name} had not fetched {shorten(paths)} yet; if compiled code has missed "
                    "one of these files, call os.path.exists on it first"
                )
        if self._hub.withheld:
            self._console.say(
                f"a worker has missed {shorten(list(self._hub.withheld))}, which another host has "
                "in a cache or as a secret: let each host write its own, or use another name"
            )

    def end(self, names: Sequence[str], *, may_be_torn: bool, is_last: bool) -> set[str]:
        """Make the user's folder whole; return those of these mirrors whose files have arrived."""
        helper = self._hosts.helper
        answered = self._hosts.each(self._publish, names)
        self._hosts.beside(lambda: helper.call("publish_all", is_thorough=False))
        self._hosts.each(_check_reads, names)
        report = self._fetch(may_be_torn)
        self._tell(report, answered)
        lacking = {self._disks[host] for host, *_ in report["lacking"]}
        tokens = [token for _, token, *_ in report["lacking"]]

        def settle(link: AgentConnection) -> bool:
            with suppress(LostHostError):
                if answered[link.name] is not None:
                    contested = report["contested"]
                    link.call("settle", original=self._root, lacking=tokens, contested=contested)
                return link.is_open
            return False

        settled = self._hosts.each(settle, names)
        if not is_last and (lost := [name for name in self._copies.names if not settled.get(name)]):
            raise LostHostError(self._hosts.by_name[lost[0]].why_closed)
        self._hosts.beside(lambda: helper.call("end_sync"), _end, names)
        return {name for name in names if settled[name]} - lacking

    def _say(self, line: str) -> None:
        """Print a line from any thread."""
        self._hosts.events.put(Event("", "said", {"line": line}))

    def _begin_here(self) -> Any:
        host = self._disks.index(self._user)
        self._hub.connect(self._hosts.helper, host)
        with os.fdopen(memory_file("tree"), "wb") as file:
            tree.write(self._copies.tree, file)
            file.flush()
            return self._hosts.helper.call(
                "sync_original",
                root=self._root,
                listing=f"/proc/{os.getpid()}/fd/{file.fileno()}",
                host=host,
                ranks=self._ranks[self._user],
                label=_as_name(self._user),
                is_watched=self._hub.is_watched,
                first=self._first if self._first != self._root else "",
            )

    def _begin_on(self, link: AgentConnection) -> bool:
        """Return False if the host is lost, or has lost its mirror."""
        name, root = link.name, self._paths[link.name]
        first = self._first if self._first != root else ""
        with suppress(LostHostError):
            self._hub.connect(link, self._disks.index(name))
            answer = link.call(
                "sync_mirror",
                original=self._root,
                host=self._disks.index(name),
                ranks=self._ranks[name],
                first=first,
                ahead_seconds=_clock_ahead(link),
            )
            if answer is not None:
                self.setups[name] = answer | {"root": root, "first": first}
                self.setups[name]["originals"] = {root: self._root, **self._outside[name]}
                self._connected[name] = link
        return self._connected.get(name) is link

    def _publish(self, link: AgentConnection) -> dict[str, Any] | None:
        """Get a mirror's last changes; return the files that it has under the first host's path."""
        with suppress(LostHostError):
            if self._connected.get(link.name) is link or self._begin_on(link):
                return dict(link.call("publish_all", is_thorough=True))
        return None

    def _fetch(self, may_be_torn: bool) -> Any:
        helper, labels = self._hosts.helper, list(map(_as_name, self._disks))
        files, _ = self._hosts.beside(lambda: helper.call("plan_return", labels=labels))

        def fetch() -> Any:
            return helper.call("return_files", may_be_torn=may_be_torn)

        if not files:
            return self._hosts.beside(fetch)[0]
        writers = [self._disks[host] for host in sorted({host for host, _ in files})]
        title = f"fetching {quantity(len(files), 'file')} from {shorten(writers)}"
        with self._console.progress(title, sum(size for _, size in files)) as self._hub.count:
            return self._hosts.beside(fetch)[0]

    def _tell(self, report: Mapping[str, Any], elsewhere: Mapping[str, Any]) -> None:
        self._hosts.poll()
        for kind, paths in report["lines"].items():
            if paths:
                place = os.path.relpath(report["aside"], self._root)
                self._console.say(_LINES[kind].format(shorten(paths), place))
        if lacking := report["lacking"]:
            problem = lacking[0][3].replace("gone", "its host no longer has it, or cannot read it")
            paths = sorted({path for _, _, path, _ in lacking})
            self._console.say(f"{shorten(paths)} could not be fetched ({problem})")
        for name, found in elsewhere.items():
            entries = {p: one for p, one in listing_in(found or {}).items() if is_plain(p)}
            ours = {path: entry_at(Path(self._root), path) for path in entries}
            if paths := [path for path, one in entries.items() if not is_same(one, ours[path])]:
                there = f"{self._first}/{paths[0]}"
                command = rsync_command(Path(self._root, paths[0]), name, there, is_back=True)
                self._console.say(
                    f"{name} has written {shorten(paths)} in its own {self._first}, outside the "
                    f"copy, so that has not come back: get it with {command}"
                )


def _check_reads(link: AgentConnection) -> None:
    """Let a mirror say which files its workers have read after they were replaced."""
    with suppress(ArignoteError):
        link.call("check_reads")


def _end(link: AgentConnection) -> None:
    with suppress(LostHostError):
        link.call("end_sync")


def _clock_ahead(link: AgentConnection) -> float:
    """Return how far a host's clock is ahead of ours, from the fastest of a few round trips."""
    trials = []
    for _ in range(_CLOCK_TRIALS):
        before, theirs, after = time.time(), link.call("clock"), time.time()
        trials.append((after - before, theirs - (before + after) / 2))
    return float(min(trials)[1])


def _as_name(host: str) -> str:
    return host.removeprefix("ssh://").replace("/", "_")
