"""The launcher's part: it keeps the hosts' changes, and passes their requests on to each other."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from arignote.base.errors import shorten
from arignote.ssh.channel import Kind
from arignote.ssh.connection import AgentConnection
from arignote.ssh.disk.listing import is_plain, is_secret
from arignote.ssh.rpc import Answer, Calls
from arignote.ssh.sync.changes import Change, change_in
from arignote.ssh.sync.listing_order import Orders
from arignote.ssh.sync.serving import BUSY, GONE


class _Batch(NamedTuple):
    """Changes of one host, which it has made after it had `passed` so many barriers of a group."""

    position: int
    passed: dict[str, int]
    changes: list[Change]


class Hub:
    """It serves one start of the workers, in the threads of the links. A host here is a disk.

    Args:
        names: the name of each disk, in the order of the hosts.
        user: the place of the user's own folder among them.
        originals: the folders of this host whose order the workers may ask for.
        say: prints a line.

    Attributes:
        count: is called with the number of bytes of each piece of a file.
        withheld: the paths that a worker has missed, and that the filter keeps on their hosts.
    """

    def __init__(
        self,
        names: Sequence[str],
        user: int,
        originals: Collection[str],
        say: Callable[[str], None],
    ) -> None:
        self._names, self._user, self._originals, self._say = names, user, originals, say
        self._calls: dict[int, Calls] = {}
        self._batches: list[list[_Batch]] = [[] for _ in names]
        self._numbers = [0] * len(names)
        self._lock = threading.Lock()
        self._orders = Orders()
        self._has_warned: set[int] = set()
        self.count: Callable[[int], None] = lambda _: None
        self.withheld: dict[str, None] = {}
        self.is_watched = True
        """Whether inotify can see all writers of the user's folder."""

    def connect(self, link: AgentConnection, host: int | None) -> None:
        """Serve an agent. Without a `host`, its workers use the user's folder through a mount."""
        handlers: dict[str, Callable[..., Any]] = {"forward": self._forward}
        if host is not None:
            own = self._publish, self._pull, self._read, self._digests, self._look_for, self._stale
            handlers = {one.__name__[1:]: partial(one, host) for one in own}
            handlers["elsewhere"] = partial(self._elsewhere, host)
            handlers["order"] = self._order
            handlers["say"] = lambda line: self._say(f"{self._names[host]} {line}")
            handlers["unwatched"] = partial(self._unwatched, host)
        send = partial(link.channel.send, Kind.FILES)
        link.calls = Calls(send, link.name, handlers, quick=("publish", "pull"))
        if not link.is_open:
            link.calls.close(link.why_closed)
        if host is not None:
            self._calls[host] = link.calls

    def _publish(self, host: int, changes: list[Any], passed: dict[str, int]) -> None:
        checked = [self._checked(host, fields) for fields in changes]
        with self._lock:
            # An agent that replaces a lost one sends all changes again.
            fresh = [one for one in checked if one.number > self._numbers[host]]
            self._numbers[host] = max(self._numbers[host], *(one.number for one in checked))
            position = sum(map(len, self._batches))
            self._batches[host].append(_Batch(position, passed, fresh))

    def _checked(self, host: int, fields: Sequence[Any]) -> Change:
        change = change_in(fields)
        if not is_plain(change.path):
            raise OSError(errno.EINVAL, f"{self._names[host]} names files outside its folder")
        is_private = change.is_private or any(map(is_secret, change.path.split("/")))
        return change._replace(host=host, is_private=is_private)

    def _pull(self, host: int, group: str, number: int, seen: dict[str, int]) -> list[Any]:
        found = []
        with self._lock:
            for other, batches in enumerate(self._batches):
                for index in range(seen.get(str(other), 0), len(batches) * (other != host)):
                    if group and batches[index].passed.get(group, 0) >= number:
                        break
                    changes = self._for(host, batches[index].changes)
                    found.append((batches[index].position, (other, index, changes)))
        return [batch for _, batch in sorted(found, key=lambda one: one[0])]

    def _for(self, host: int, changes: list[Change]) -> list[Change]:
        """Not even the name of a secret reaches a mirror."""
        return changes if host == self._user else [one for one in changes if not one.is_private]

    def _read(self, host: int, hosts: list[int], pieces: list[Any]) -> Answer:
        """Ask the `hosts` that should have these pieces first, and then all others."""
        found: dict[int, tuple[Any, bytes]] = {}
        lost = None
        for other in filter(self._calls.__contains__, dict.fromkeys([*hosts, *self._calls])):
            if not (left := [n for n in range(len(pieces)) if n not in found]):
                break
            asked = {"pieces": [pieces[n] for n in left], "is_for_user": host == self._user}
            try:
                states, data = self._calls[other].call("read", **asked)
            except OSError as error:
                lost = lost or error
                continue
            self.count(len(data))
            start = 0
            for n, state in zip(left, states, strict=True):
                length = 0 if state in (GONE, BUSY) else state[3]
                found |= {} if state == GONE else {n: (state, data[start : start + length])}
                start += length
        if lost is not None and len(found) < len(pieces):
            raise lost
        answers = [found.get(n, (GONE, b"")) for n in range(len(pieces))]
        return Answer([state for state, _ in answers], b"".join(data for _, data in answers))

    def _digests(self, asker: int, host: int, tokens: list[str]) -> Answer:
        if host not in self._calls:
            return Answer({})
        return self._calls[host].call("digests", tokens=tokens, is_for_user=asker == self._user)

    def _look_for(self, host: int, path: str) -> list[Change]:
        def ask(other: int) -> Any:
            with suppress(OSError):
                return self._calls[other].call("find", path=path).value
            return None

        if path.startswith("/") or ".." in path.split("/"):
            return []
        others = [other for other in self._calls if other != host]
        with ThreadPoolExecutor(max(len(others), 1)) as pool:
            answers = dict(zip(others, pool.map(ask, others), strict=True))
        found = [self._checked(n, one) for n, one in answers.items() if isinstance(one, list)]
        allowed = self._for(host, [one for one in found if one.path == path])
        if not allowed and any(answers.values()):
            self.withheld[path] = None
        return allowed

    def _order(self, original: str, folder: str, names: list[str]) -> list[str]:
        if original not in self._originals or (folder and not is_plain(folder[:-1])):
            return names
        return self._orders.of(Path(original, folder), names)

    def _forward(self, request: str, fields: dict[str, Any]) -> Answer:
        return self._calls[self._user].call("for_worker", name=request, fields=fields)

    def _stale(self, reader: int, paths: list[str], host: int) -> None:
        self._say(
            f"a worker on {self._names[reader]} has read its own version of {shorten(paths)}, "
            f"which {self._names[host]} had already replaced: a host keeps what it has written, "
            "so let only one host write each file, and let the others read it after a barrier"
        )

    def _elsewhere(self, writer: int, paths: list[str]) -> None:
        """Warn of files outside the folder, unless all hosts have them."""
        for other in self._calls.keys() - {writer} if writer not in self._has_warned else ():
            with suppress(OSError):
                if missing := self._calls[other].call("lacks_new", paths=paths).value:
                    self._has_warned.add(writer)
                    self._say(
                        f"other hosts do not see what {self._names[writer]} writes outside the "
                        f"working folder, such as {missing[0]}: if a worker reads such a file, as "
                        "for load_best_model_at_end, the result is wrong, so write into this folder"
                    )
                    return

    def _unwatched(self, host: int) -> None:
        if self.is_watched or host != self._user:
            self._say(
                f"{self._names[host]} cannot watch all folders, so each barrier looks at all "
                "files: raise fs.inotify.max_user_watches and max_user_instances there, with sysctl"
            )
