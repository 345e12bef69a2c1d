"""Prevent files that unrelated local programs write from stalling or ending the run.

A file of unknown origin is synced, since pyarrow or `tar` may have written it for the workers. If
it changes faster than it can be sent, does not fit, or exceeds the size limit, it is *deferred*:
the remote host gets a placeholder instead of its old version, and nobody waits for the data.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from arignote.ssh.disk.changes import HOME, START, Change
from arignote.ssh.worker.scope import Scope

REWRITTEN = "the file changes faster than it can be copied"
TOO_MUCH = "new files written by other programs exceed the launch.copy_gb limit"


def is_non_worker_file(head: Change) -> bool:
    """Return whether a file was written locally during the run, but not by a known worker.

    Large checkpoints, private files and snapshots of open files do not count.
    """
    is_new = head.disk == HOME and head.is_file and not head.content_id.startswith(START)
    return is_new and not (head.by_worker or head.is_lazy or head.is_private or head.is_snapshot)


class NonWorkerFiles:
    """Limits uploads of files that no worker wrote. Callers must hold the broker's lock.

    Args:
        most_bytes: the limit on their total size.
        on_deferred: called with a host's disk number, a path and the reason for deferring it.
        scope: paths for which `scope.covers` is false are always deferred; see `siblings.py`.
    """

    def __init__(
        self, most_bytes: float, on_deferred: Callable[[int, str, str], None], scope: Scope
    ) -> None:
        self._scope = scope
        self._most_bytes, self._on_deferred = most_bytes, on_deferred
        self._sizes: dict[str, int] = {}
        self._bytes = 0
        self._deferred: dict[str, set[int]] = defaultdict(set)

    def admit(self, head: Change, before: str | None) -> bool:
        """Account for a new file version, and return False if it exceeds the size limit.

        Args:
            before: the path that previously had these contents (as in a rename), if any.
        """
        size = head.size if before is None else self._sizes.get(before, 0)
        self._bytes -= self._sizes.pop(head.path, 0)
        if not (is_non_worker_file(head) and self._scope.covers(head.path)):
            self._deferred.pop(head.path, None)
            return True
        if before in self._deferred:
            self._deferred[head.path] |= self._deferred[before]
        if before is None and self._bytes + size > self._most_bytes:
            return False
        self._sizes[head.path] = size
        self._bytes += size
        return True

    def defer(self, disk: int, path: str, why: str) -> None:
        """Send `path` to a host only on demand, and report the reason `why` unless it is empty."""
        if disk not in self._deferred[path]:
            self._deferred[path].add(disk)
            if why:
                self._on_deferred(disk, path, why)

    def is_deferred(self, disk: int, path: str) -> bool:
        """Return whether a host gets a placeholder for `path` instead of the file's contents."""
        return disk in self._deferred.get(path, ()) or not self._scope.covers(path)
