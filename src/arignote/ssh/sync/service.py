"""What runs beside each copy of the working folder: it reports changes, and takes the others'."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Any

from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.listing import Entry, entry_at, is_log
from arignote.ssh.disk.staging import Staging
from arignote.ssh.disk.writers import is_locked
from arignote.ssh.rpc import Calls
from arignote.ssh.sync.absolute_writes import AbsoluteWrites
from arignote.ssh.sync.changes import LATER, Change, change_in
from arignote.ssh.sync.contents import Contents
from arignote.ssh.sync.endpoint import Endpoint
from arignote.ssh.sync.tails import ends_with_line
from arignote.ssh.sync.transition import Transition

REQUESTS = (
    *("read", "digest", "offer", "reuse", "stage", "unstage", "apply", "note_arrivals"),
    *("look", "set_clock", "finish", "settle", "deliver", "is_locked"),
)
"""The names in `Service.handlers`."""
_IDLE_SECONDS = 0.5
_CLOSE_SECONDS = 2.0


class Service:
    """Any thread may call these methods.

    Attributes:
        launcher: the requests of `requests.py`.
        handlers: the launcher's requests.
        open_at_barrier: the files that were still being written at the last barrier.
    """

    launcher: Calls

    def __init__(self, endpoint: Endpoint, staging: Staging, aside: Aside, label: str) -> None:
        self.endpoint, self.contents = endpoint, Contents(endpoint, staging)
        self.transition = Transition(endpoint, self.contents, aside, label)
        self.absolute = AbsoluteWrites(endpoint.root, staging)
        self.open_at_barrier: set[str] = set()
        self._unwritten: dict[str, Change] = {}
        """The logs with lines that are only in the launcher's memory."""
        self._publishing = threading.Lock()
        self._is_over = threading.Event()
        self.handlers: dict[str, Callable[..., Any]] = {
            "read": self.contents.read,
            "digest": self.contents.digest,
            "offer": self.contents.offer,
            "reuse": self.contents.reuse,
            "stage": staging.write,
            "unstage": staging.discard,
            "apply": self.transition.apply,
            "note_arrivals": self._note_arrivals,
            "deliver": self._deliver,
            "is_locked": lambda path: is_locked(endpoint.root / path),
            "look": self.look,
            "set_clock": lambda seconds: setattr(endpoint.clock, "ahead_seconds", seconds),
            "finish": self._finish,
            "settle": self._settle,
        }

    def follow(self) -> None:
        """Report this disk's changes as they happen, until the workers have ended."""
        watch = self.endpoint.watch
        while not self._is_over.is_set():
            watch.has_events.clear()
            begun = time.thread_time()
            # The next barrier fails with the same error, and a lost launcher ends this process.
            with suppress(OSError):
                self.publish([""] if watch.why_blind else [])
            # So the scans take at most a tenth of a core.
            self._is_over.wait(9 * (time.thread_time() - begun))
            watch.has_events.wait(_IDLE_SECONDS)

    def publish(self, also: Iterable[str] = (), snapshots: Collection[str] = ()) -> None:
        """Return when the broker has all changes so far; see `Endpoint.refresh`."""
        endpoint, has_more = self.endpoint, True
        with self._publishing:
            self.absolute.adopt()
            while has_more:
                with endpoint.lock:
                    endpoint.refresh(also, snapshots)
                    news, count, unsent = endpoint.take_news(), endpoint.count, []
                    if endpoint.tails:
                        unsent, endpoint.tails.unsent = endpoint.tails.unsent, []
                if not (news or unsent):
                    return
                lines = [(*some[:3], len(some.data)) for some in unsent]
                data = b"".join(some.data for some in unsent)
                waiting, _ = self.launcher.call(
                    "publish", data, news=news, count=count, lines=lines
                )
                has_more, also = any(some.is_cut for some in unsent), ()
                with endpoint.lock:
                    for some in unsent:
                        self._unwritten[path := some.version.path] = some.version
                        if (
                            path not in waiting
                            and some.offset + len(some.data) == some.version.size
                        ):
                            endpoint.note_synced(self._unwritten.pop(path))
                    endpoint.save_journal()

    def look(self, path: str, reads: bool) -> bool:
        """Publish, since a worker needs a path; return whether this disk has anything there.

        Args:
            reads: whether it opens the file. It then also gets a log, or a file that has stayed
                open across a barrier, as that is now.
        """
        takes_open = reads and (is_log(path) or path in self.open_at_barrier)
        self.publish([path] if self.endpoint.watch.why_blind else [], [path] if takes_open else [])
        return os.path.lexists(self.endpoint.root / path)

    def open_texts(self) -> list[str]:
        """Return the texts that a worker keeps open, and whose last line is complete."""
        endpoint = self.endpoint
        with endpoint.lock:
            texts = [
                path for path in endpoint.unfinished if "b" not in endpoint.modes.get(path, "b")
            ]
            # A log changes all the time, so after its first lines it only travels when it is read.
            texts = [path for path in texts if not (is_log(path) and endpoint.scanner.get(path))]
        # An empty one is probably about to be written.
        filled = (path for path in texts if (entry := entry_at(endpoint.root, path)) and entry.size)
        return [path for path in filled if ends_with_line(endpoint.root / path)]

    def close(self) -> None:
        """Note the last changes in a mirror's journal, and remove what was on its way."""
        self._is_over.set()
        if self.endpoint.lock.acquire(timeout=_CLOSE_SECONDS):
            with suppress(OSError):
                self.absolute.adopt()
                self.endpoint.refresh()
            self.contents.staging.close()
            self.endpoint.journal = None
            self.endpoint.lock.release()
        self.absolute.close()
        self.endpoint.watch.close()

    def _deliver(self, version: list[Any], seen: int) -> str:
        """Replace a placeholder by its staged file; return the problem, if any."""
        real = change_in(version)._replace(is_lazy=False)
        with self.endpoint.lock:
            problem = LATER if real.path in self.endpoint.lazy else ""
            if problem and self.endpoint.shown(real.path).content_id == real.content_id:
                problem = self.transition.apply([real], seen, None).get(real.path, "")
            else:
                self.contents.staging.discard([real.content_id])
        return problem

    def _note_arrivals(self, arrivals: list[Any]) -> None:
        with self.endpoint.lock:
            for fields, theirs in arrivals:
                version = change_in(fields)
                self.contents.release(version.path)
                # Another host's version may have come since.
                if self.endpoint.shown(version.path).host == self.endpoint.host:
                    self.endpoint.note_synced(version, theirs and Entry(*theirs))
            self.endpoint.save_journal()

    def _finish(self, has_succeeded: bool) -> dict[str, Any]:
        """Publish a mirror's last changes; return its torn files, and those outside of it."""
        self._is_over.set()
        endpoint = self.endpoint
        self.publish([""])
        with endpoint.lock:
            whole = [path for path in endpoint.unfinished if has_succeeded or is_log(path)]
            # A table that grows by lines is worth having, unless it would replace a whole one.
            olds = map(endpoint.shown, self.open_texts())
            whole += [old.path for old in olds if old.is_snapshot or not old.entry]
        self.publish((), set(whole))
        with endpoint.lock:
            entries = {path: entry_at(endpoint.root, path) for path in endpoint.unfinished}
            torn = [endpoint.adopt(path, entry) for path, entry in entries.items() if entry]
        return {"torn": torn, "outside": self.absolute.others()}

    def _settle(self, lacking: list[str]) -> None:
        """Note that all of a mirror's versions have been dealt with, except for these."""
        endpoint, left = self.endpoint, set(lacking)
        with endpoint.lock:
            logs = (log for path, log in self._unwritten.items() if endpoint.shown(path) == log)
            unsent = [*logs, *endpoint.unsent.values()]
            for version in unsent:
                if version.content_id not in left:
                    endpoint.note_synced(version)
            self.transition.release(left)
            endpoint.save_journal()
