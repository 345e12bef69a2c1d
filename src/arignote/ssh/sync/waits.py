"""Block until the file transfers that a worker or the launcher needs have finished."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from arignote.base.errors import shorten
from arignote.ssh.disk.changes import HOME, ProblemKind
from arignote.ssh.disk.lazy import LARGE_BYTES
from arignote.ssh.disk.listing import is_console_output, is_of_each_host
from arignote.ssh.sync.broker import Broker, Task
from arignote.ssh.sync.logs import Logs
from arignote.ssh.sync.non_worker_files import REWRITTEN, is_non_worker_file
from arignote.ssh.sync.notices import Notices

LONG_SECONDS = 5.0
"""A message is printed if a wait takes longer than this."""
STUCK_SECONDS = 300.0
"""The timeout for a file that keeps being rewritten, or a change that keeps being postponed."""
_MOST_NAMED = 1000


class Waits:
    """Waits for pending file transfers. All methods are thread-safe."""

    def __init__(self, broker: Broker, logs: Logs, notices: Notices) -> None:
        self._broker, self._logs, self._notices = broker, logs, notices

    def wait(self, disks: Collection[int], matters: Callable[[str], bool]) -> bool:
        """Wait until the given hosts (`disks`) have received all pending file changes.

        Only the paths that `matters` accepts are awaited. Files that are open on either host are
        skipped, since the writer may be waiting for us. If a host is lost, the wait continues until
        the launcher ends the workers, so that they do not fail first with a file error.

        Returns:
            Whether there was anything to wait for.

        Raises:
            OSError: a host cannot send or receive a file.
        """
        broker, begun, has_waited = self._broker, time.monotonic(), False
        with broker.changed, ExitStack() as stack:
            self._logs.flush()
            # Only wait for tasks up to `limit`, so that later writes cannot prolong the wait
            # forever.
            limit, stuck_at = next(broker.numbers), begun + STUCK_SECONDS
            awaited: dict[str, str] = {}
            while pending := self._pending(disks, matters, limit):
                self._defer_rewritten(pending, awaited)
                if not has_waited:
                    stack.enter_context(self.waiting())
                has_waited, now = True, time.monotonic()
                heads = [broker.heads[path] for _, path, _ in pending]
                if broker.why_closed:
                    raise OSError(errno.EIO, broker.why_closed)
                # A long-overdue retry is waiting for the network, so the file does not count as
                # stuck.
                if any(
                    t.problem != ProblemKind.LATER or now > t.retry_at + 20 for _, _, t in pending
                ):
                    stuck_at = now + STUCK_SECONDS
                elif now > stuck_at:
                    paths = shorten([head.path for head in heads])
                    raise OSError(
                        errno.EBUSY,
                        f"could not update {paths} because of ongoing writes. Stop the process "
                        "that keeps modifying the file.",
                    )
                if now - begun > LONG_SECONDS:
                    self._notices.slow(list(dict.fromkeys(heads)))
                broker.changed.wait(1.0)
                if self._logs.waiting:
                    self._logs.flush()
                    limit = limit if self._logs.waiting else next(broker.numbers)
        return has_waited

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark a worker as waiting within this context, so that transfers are not throttled."""
        broker = self._broker
        with broker.changed:
            broker.waiters += 1
            broker.changed.notify_all()
        try:
            yield
        finally:
            with broker.changed:
                broker.waiters -= 1

    def _defer_rewritten(
        self, pending: Sequence[tuple[int, str, Task]], awaited: dict[str, str]
    ) -> None:
        """Stop waiting for large files that other programs have rewritten during this wait."""
        for disk, path, _ in pending:
            head = self._broker.heads[path]
            is_rewritten = awaited.setdefault(path, head.content_id) != head.content_id
            if is_rewritten and is_non_worker_file(head) and head.size >= LARGE_BYTES:
                self._broker.defer(disk, path, REWRITTEN)

    def _pending(
        self, disks: Collection[int], matters: Callable[[str], bool], limit: int
    ) -> Sequence[tuple[int, str, Task]]:
        broker, found = self._broker, []
        for disk in disks:
            for path, own in broker.tasks[disk].items():
                if own.since > limit or not matters(path):
                    continue
                # Files go through the local host, so check that transfer first if it is still
                # pending.
                first = HOME if path in broker.tasks[HOME] else disk
                task, writer = broker.tasks[first][path], broker.heads[path].disk
                is_lost = broker.is_lost(first) or broker.is_lost(writer)
                if task.problem in ("", ProblemKind.LATER) or is_lost:
                    found.append((first, path, task))
                    if len(found) == _MOST_NAMED:
                        return found
                elif task.problem == ProblemKind.OPEN and not (
                    is_console_output(path) or path.endswith(".lock") or is_of_each_host(path)
                ):
                    self._notices.blocked(first, path)
                elif task.problem not in (ProblemKind.OPEN, ProblemKind.STALE):
                    raise OSError(errno.EIO, self._notices.failed(first, path, str(task.problem)))
        return found
