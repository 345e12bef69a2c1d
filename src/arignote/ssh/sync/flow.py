"""Transfer changed files between hosts: stage their data, then rename them into place.

Each mirror (a remote host's cached copy) has one flow to the local host and one from it. A mirror
only receives files that the local host already has, so losing a host never loses a file that
another host has seen. A *head* is the current version of a path (see `broker.py`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

from arignote.ssh.disk.changes import FOLDER, HOME, Change, Problem, ProblemKind
from arignote.ssh.disk.lazy import LARGE_BYTES
from arignote.ssh.disk.staging import Piece
from arignote.ssh.files.pieces import Carrier
from arignote.ssh.protocol.disk import Disk, Offer
from arignote.ssh.rpc.interfaces import text_of
from arignote.ssh.sync.broker import Broker, Task
from arignote.ssh.sync.non_worker_files import is_non_worker_file

_SMALL_BYTES = 1 << 16
"""Up to this size, sending the data is faster than asking whether the target already has it."""
_RETRY_SECONDS: dict[Problem, float] = {ProblemKind.LATER: 0.02, ProblemKind.OPEN: math.inf}
"""Retry delays; the default is `_FAILED_SECONDS`. An open file is retried when it is closed."""
_EARLY_BYTES = 1 << 22
_FAILED_SECONDS = 2.0
_MOST_PAUSE_SECONDS = 1.0

_Batch = dict[str, tuple[Change, Task]]


class Flow:
    """Transfers file changes in one direction between the local host and one remote host.

    Args:
        count: is called with the number of bytes transferred.
    """

    def __init__(
        self,
        broker: Broker,
        disks: Sequence[Disk],
        source: int,
        target: int,
        count: Callable[[int], None],
    ) -> None:
        self._broker, self._from, self._to = broker, source, target
        self._source, self._target = disks[source], disks[target]
        self._tasks = broker.tasks[target]
        self._carrier = Carrier(
            self._source.read, self._target.stage, count, lambda: broker.waiters > 0
        )
        self.staged: dict[str, str] = {}
        """The path of each file version that is being transferred, by content id."""

    @property
    def is_busy(self) -> bool:
        """Whether enough data is in transit to distort the training's network measurements."""
        return sum(self._carrier.under_way) > 4 * _SMALL_BYTES

    def run(self) -> None:
        """Transfer batches of pending changes until the broker is closed or the host is lost."""
        broker = self._broker
        while batch := self._next():
            begun = time.monotonic()
            try:
                self._cycle(batch)
            except OSError as error:
                self._finish(batch, dict.fromkeys(batch, text_of(error)))
            if self._to != HOME:
                # A file that changes in every step must not saturate a core and the network.
                pause = min(4 * (time.monotonic() - begun), _MOST_PAUSE_SECONDS)
                with broker.changed:
                    broker.changed.wait_for(lambda: broker.waiters or broker.why_closed, pause)

    def stage(
        self, versions: Sequence[Change], is_wanted: Callable[[str], bool], *, asks: bool = True
    ) -> dict[str, Problem]:
        """Send file data to the target's staging directory, and return any errors by content id."""
        versions = list({version.content_id: version for version in versions}.values())
        offers = [Offer()] * len(versions)
        if asks and (self._to == HOME or sum(version.size for version in versions) > _SMALL_BYTES):
            offers = self._target.offer(versions)
        problems, parts = dict[str, Problem](), []
        for version, offer in zip(versions, offers, strict=True):
            if offer.is_open:
                problems[version.content_id] = ProblemKind.OPEN
            elif not offer.has_room and is_non_worker_file(version):
                problems[version.content_id] = ProblemKind.FULL
            elif not offer.has_all:
                start = self._reuse(version, offer.old_id, offer.old_size)
                if not start or start < version.size:
                    parts.append(
                        Piece(version.content_id, start, version.size - start, version.size)
                    )
        if failed := self._carrier.carry(parts, is_wanted):
            self._target.unstage(list(failed))
        return problems | failed

    def is_equal(self, new: str, old: str, size: int) -> bool:
        """Return whether the first `size` bytes of a source file and a target file are equal."""
        # Hash a short prefix first, because most files that differ do so near the start.
        for length in sorted({min(size, _EARLY_BYTES), size}):
            with ThreadPoolExecutor(1) as pool:
                theirs = pool.submit(self._source.digest, new, length)
                ours = self._target.digest(old, length)
                if not ours or ours != theirs.result():
                    return False
        return True

    def _reuse(self, version: Change, old: str, size: int) -> int:
        """Reuse the target's old file as a prefix if possible, and return the bytes saved."""
        new = version.content_id
        if not (_SMALL_BYTES < size <= version.size and self.is_equal(new, old, size)):
            return 0
        return size if self._target.reuse(old, new, version.size) else 0

    def _next(self) -> _Batch:
        """Wait for the next batch of due tasks. Return an empty batch once syncing has stopped."""
        broker = self._broker
        with broker.changed:
            while not (broker.why_closed or broker.is_lost(self._from) or broker.is_lost(self._to)):
                ours = {path: task for path, task in self._tasks.items() if self._is_ours(path)}
                now = time.monotonic()
                soonest = min((task.retry_at for task in ours.values()), default=math.inf)
                if soonest <= now:
                    # Retry all postponed tasks in one batch, even if some are not due yet.
                    due = (
                        p
                        for p, t in ours.items()
                        if t.retry_at <= now or t.problem == ProblemKind.LATER
                    )
                    return {path: (broker.heads[path], ours[path]) for path in due}
                broker.changed.wait(min(soonest - now, _FAILED_SECONDS))
        return {}

    def _is_ours(self, path: str) -> bool:
        if self._to == HOME:
            # Every task needs a flow, so the first remote host's flow also takes local versions.
            return max(self._broker.heads[path].disk, HOME + 1) == self._from
        return path not in self._broker.tasks[HOME]

    def _is_wanted(self, content_id: str) -> bool:
        # A checkpoint that is saved faster than it can be sent must still arrive occasionally.
        head = self._broker.heads.get(self.staged[content_id])
        is_resaved = head is not None and head.is_file and head.disk == self._from != HOME
        is_wanted = is_resaved or content_id in self._broker.paths
        return is_wanted and not (self._broker.why_closed or (head and self._is_lazy(head)))

    def _is_lazy(self, head: Change) -> bool:
        is_deferred = self._broker.non_worker_files.is_deferred(self._to, head.path)
        return self._to != HOME and (head.is_lazy or is_deferred or self._is_excluded(head))

    def _is_excluded(self, head: Change) -> bool:
        return head.content_id != FOLDER and self._broker.home.excludes(head.path)

    def _cycle(self, batch: _Batch) -> None:
        heads = [head for head, _ in batch.values()]
        files = [head for head in heads if head.is_file and not self._is_lazy(head)]
        keys = {head.content_id: head.path for head in files}
        if unused := self.staged.keys() - keys:
            self._target.unstage(list(unused))
        self.staged = keys
        problems = self.stage(files, self._is_wanted)
        failed = {
            head.path: problems[head.content_id] for head in files if head.content_id in problems
        }
        # For the local directory, hold the lock throughout so that `kept` cannot become outdated.
        with self._broker.changed if self._to == HOME else nullcontext():
            done = self._rename(batch, failed)
            arrivals = [(head, self._broker.home.scanner.get(head.path)) for head in done]
        for head in done:
            keys.pop(head.content_id, None)
        if self._to == HOME and arrivals:
            self._source.note_arrivals(arrivals)

    def _rename(self, batch: _Batch, problems: dict[str, Problem]) -> list[Change]:
        """Apply the batch on the target, skipping outdated changes. Return the applied changes."""
        broker = self._broker
        with broker.changed:
            if broker.why_closed:
                return []
            changes, keys = [], set()
            for path, (head, _) in batch.items():
                # Accept an outdated version from the same writer as the current one. Otherwise a
                # file that changes constantly would never arrive.
                now = broker.heads[path] if path in self._tasks else Change(path, disk=-1)
                holds = now is head or (now.disk == head.disk and now.is_file and head.is_file)
                if not holds or (head.is_file and head.content_id in keys):
                    problems[path] = ProblemKind.LATER
                elif path not in problems:
                    changes.append(head)
                    keys.add(head.content_id)
            if self._to == HOME:
                problems |= _held_back(changes, {batch[p][0]: why for p, why in problems.items()})
                changes = [head for head in changes if head.path not in problems]
            if self._to != HOME:
                changes = [self._as_at_home(head) for head in changes]
            seen, kept = broker.seen[self._to], broker.kept()
        if changes:
            problems |= self._target.apply(changes, seen, kept)
        self._finish(batch, problems)
        return [head for head in changes if head.path not in problems]

    def _as_at_home(self, head: Change) -> Change:
        """Prepare a change for sending to a remote host, using the local file's metadata."""
        home = self._broker.home
        if head.entry and self._is_excluded(head):
            # Send a deletion: this version is excluded, and workers must not read the previous one.
            return Change(head.path, disk=head.disk, barriers=head.barriers)
        if self._broker.non_worker_files.is_deferred(self._to, head.path):
            head = head._replace(is_lazy=True, is_deferred=True)
        is_there = head.is_file and home.version_at(head.path).content_id == head.content_id
        return head._replace(entry=home.scanner.get(head.path)) if is_there else head

    def _finish(self, batch: _Batch, problems: dict[str, Problem]) -> None:
        with self._broker.changed:
            now = time.monotonic()
            for path, (head, task) in batch.items():
                why, current = problems.get(path, ""), self._tasks.get(path)
                if current is not task:
                    # A newer task replaced this one. Barriers that only needed this version can now
                    # return.
                    if current and not why:
                        current.since = task.number + 1
                elif why == ProblemKind.OBSTRUCTED and self._to == HOME:
                    self._broker.give_up(path)
                elif why in ("", ProblemKind.OBSTRUCTED):
                    del self._tasks[path]
                elif self._must_defer(head, why):
                    self._broker.defer(self._to, path, str(why))
                else:
                    # Tolerate one failure, since the user may have just renamed or deleted a
                    # directory.
                    task.failures += 0 if why in (ProblemKind.LATER, ProblemKind.OPEN) else 1
                    task.problem = (
                        why if why == ProblemKind.OPEN or task.failures > 1 else ProblemKind.LATER
                    )
                    task.retry_at = now + _RETRY_SECONDS.get(task.problem, _FAILED_SECONDS)
            self._broker.changed.notify_all()

    def _must_defer(self, head: Change, why: Problem) -> bool:
        broker = self._broker
        if self._to == HOME or broker.why_closed or broker.is_lost(self._to) or self._is_lazy(head):
            return False
        return is_non_worker_file(head) and why not in (
            ProblemKind.LATER,
            ProblemKind.OPEN,
            ProblemKind.STALE,
        )


def _held_back(changes: Sequence[Change], failed: dict[Change, Problem]) -> dict[str, Problem]:
    """Return the changes that must be postponed because a large file has not arrived.

    Deletions wait, so that older checkpoints survive until the new one is here. After an error,
    later writes wait too, since they may include a marker file that points to the new checkpoint.
    """
    large = [
        head for head, why in failed.items() if head.size >= LARGE_BYTES and why != ProblemKind.OPEN
    ]
    if not large:
        return {}
    first = min(large, key=lambda head: head.time)
    after = math.inf if failed[first] in (ProblemKind.LATER, ProblemKind.STALE) else first.time
    return {head.path: failed[first] for head in changes if not head.entry or head.time >= after}
