"""The sync service for each copy of a directory, which reports and applies file changes."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.changes import Change, Problem, ProblemKind
from arignote.ssh.disk.listing import Entry, entry_at, is_log
from arignote.ssh.disk.staging import Piece, Staging
from arignote.ssh.disk.writers import is_locked
from arignote.ssh.protocol.disk import Disk, Launcher, Offer, Read, Remains
from arignote.ssh.sync.absolute_writes import AbsoluteWrites
from arignote.ssh.sync.contents import Contents
from arignote.ssh.sync.endpoint import Endpoint
from arignote.ssh.sync.tails import ends_with_line
from arignote.ssh.sync.transition import Transition

_IDLE_SECONDS = 0.5
_SETTLING_SECONDS = 0.1
_CLOSE_SECONDS = 2.0


class Service(Disk):
    """Publishes one host's file changes and applies those from other hosts. Thread-safe.

    Args:
        unfinished: a remote copy's marker file, removed once the local host has all of its files.

    Attributes:
        open_at_barrier: the files that were still being written at the last barrier.
    """

    launcher: Launcher

    def __init__(
        self,
        endpoint: Endpoint,
        staging: Staging,
        aside: Aside,
        label: str,
        unfinished: Path | None,
    ) -> None:
        self.endpoint, self.contents = endpoint, Contents(endpoint, staging)
        self.transition = Transition(endpoint, self.contents, aside, label)
        self.absolute = AbsoluteWrites(endpoint.root, staging)
        self.open_at_barrier: set[str] = set()
        self._unwritten: dict[str, Change] = {}
        """The logs with lines that are only in the launcher's memory."""
        self._publishing = threading.Lock()
        self._is_over = threading.Event()
        self._unfinished = unfinished

    def offer(self, versions: Sequence[Change]) -> list[Offer]:
        return self.contents.offer(versions)

    def digest(self, content_id: str, size: int) -> str:
        return self.contents.digest(content_id, size)

    def reuse(self, old: str, new: str, total: int) -> bool:
        return self.contents.reuse(old, new, total)

    def read(self, pieces: Sequence[Piece]) -> Read:
        return self.contents.read(pieces)

    def stage(self, pieces: Sequence[Piece], data: bytes) -> None:
        self.contents.staging.write(pieces, data)

    def unstage(self, keys: Collection[str]) -> None:
        self.contents.staging.discard(keys)

    def apply(
        self, changes: Sequence[Change], seen: int, kept: Collection[str]
    ) -> dict[str, Problem]:
        return self.transition.apply(changes, seen, kept)

    def is_locked(self, path: str) -> bool:
        return is_locked(self.endpoint.root / path)

    def clock(self) -> float:
        return time.time()

    def set_clock(self, ahead_seconds: float) -> None:
        self.endpoint.clock.ahead_seconds = ahead_seconds

    def follow(self) -> None:
        """Report this host's file changes as they happen, until the workers have exited."""
        watch = self.endpoint.watch
        while not self._is_over.is_set():
            # Clear the event before scanning, so that a change during the scan is not missed.
            watch.has_events.clear()
            begun = time.thread_time()
            # Ignore errors: the next barrier raises them, and losing the launcher ends this
            # process.
            with suppress(OSError):
                self.publish([""] if watch.why_unwatched else [])
            # Pause so that scanning uses at most 10% of a core.
            self._is_over.wait(9 * (time.thread_time() - begun))
            watch.has_events.wait(_IDLE_SECONDS)

    def publish(self, also: Iterable[str] = (), snapshots: Collection[str] = ()) -> None:
        """Send all file changes so far to the launcher. Arguments are as in `Endpoint.refresh`."""
        endpoint, has_more = self.endpoint, True
        # Hold this lock while sending, so that reports reach the launcher in order.
        with self._publishing:
            self.absolute.adopt()
            while has_more:
                with endpoint.lock:
                    endpoint.refresh(also, snapshots)
                    report, count, unsent = endpoint.take_report(), endpoint.count, []
                    if endpoint.tails:
                        unsent, endpoint.tails.unsent = endpoint.tails.unsent, []
                if not (report or unsent):
                    return
                waiting = self.launcher.publish(report, count, unsent)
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

    def is_idle(self) -> bool:
        """Return whether all file changes have been reported, so `publish` would do nothing."""
        with self._publishing:
            self.absolute.adopt()
            with self.endpoint.lock:
                return self.endpoint.is_idle()

    def settle_deletions(self) -> None:
        """Wait until files stop disappearing unexpectedly, and then report those deletions."""
        awaited = set(self.endpoint.unsettled)
        while not awaited.isdisjoint(self.endpoint.unsettled):
            time.sleep(_SETTLING_SECONDS)
            self.publish()

    def look(self, path: str, reads: bool) -> bool:
        """Report this host's pending file changes, and return whether `path` exists here.

        Args:
            reads: whether the worker opens the file. If so, a log or a file that stayed open across
                a barrier is sent in its current state.
        """
        takes_open = reads and (is_log(path) or path in self.open_at_barrier)
        self.publish(
            [path] if self.endpoint.watch.why_unwatched else [], [path] if takes_open else []
        )
        return os.path.lexists(self.endpoint.root / path)

    def open_texts(self) -> list[str]:
        """Return the text files that workers have open and that end with a complete line."""
        endpoint = self.endpoint
        with endpoint.lock:
            texts = [
                path for path in endpoint.unfinished if "b" not in endpoint.modes.get(path, "b")
            ]
            # A log changes constantly, so after its first lines it is only sent when it is read.
            texts = [path for path in texts if not (is_log(path) and endpoint.scanner.get(path))]
        # Skip empty files, which are probably about to be written.
        filled = (path for path in texts if (entry := entry_at(endpoint.root, path)) and entry.size)
        return [path for path in filled if ends_with_line(endpoint.root / path)]

    def close(self) -> None:
        """Stop syncing, record the last changes in the journal, and discard partial transfers."""
        self._is_over.set()
        if self.endpoint.lock.acquire(timeout=_CLOSE_SECONDS):
            with suppress(OSError):
                self.absolute.adopt()
                self.endpoint.refresh()
            self.contents.staging.close()
            self.endpoint.journal = None
            if self.endpoint.deletions:
                # The next upload deletes files, which a late thread must not see as a lost copy.
                self.endpoint.deletions.is_over = True
            self.endpoint.lock.release()
        self.absolute.close()
        self.endpoint.watch.close()

    def deliver(self, version: Change, seen: int) -> Problem:
        real = version._replace(is_lazy=False)
        with self.endpoint.lock:
            problem: Problem = ProblemKind.LATER if real.path in self.endpoint.lazy else ""
            if problem and self.endpoint.version_at(real.path).content_id == real.content_id:
                problem = self.transition.apply([real], seen, None).get(real.path, "")
            else:
                self.contents.staging.discard([real.content_id])
        return problem

    def note_arrivals(self, arrivals: Sequence[tuple[Change, Entry | None]]) -> None:
        with self.endpoint.lock:
            for version, theirs in arrivals:
                self.contents.release(version.path)
                # Another host's version may have replaced this one in the meantime.
                if self.endpoint.version_at(version.path).disk == self.endpoint.disk:
                    self.endpoint.note_synced(version, theirs)
            self.endpoint.save_journal()

    def finish(self, has_succeeded: bool) -> Remains:
        self._is_over.set()
        endpoint = self.endpoint
        self.publish([""])
        self.settle_deletions()
        with endpoint.lock:
            whole = [path for path in endpoint.unfinished if has_succeeded or is_log(path)]
            # Also keep open text files that end with a full line, unless they replace a closed
            # file.
            olds = map(endpoint.version_at, self.open_texts())
            whole += [old.path for old in olds if old.is_snapshot or not old.entry]
        self.publish((), set(whole))
        with endpoint.lock:
            entries = {path: entry_at(endpoint.root, path) for path in endpoint.unfinished}
            incomplete = [endpoint.adopt(path, entry) for path, entry in entries.items() if entry]
        return Remains(incomplete, self.absolute.others())

    def settle(self, lacking: Collection[str]) -> None:
        endpoint, left = self.endpoint, set(lacking)
        with endpoint.lock:
            logs = (
                log for path, log in self._unwritten.items() if endpoint.version_at(path) == log
            )
            unsent = [*logs, *endpoint.unsent.values()]
            for version in unsent:
                if version.content_id not in left:
                    endpoint.note_synced(version)
            self.transition.release(left)
            endpoint.save_journal()
        if self._unfinished and not left:
            self._unfinished.unlink(missing_ok=True)
