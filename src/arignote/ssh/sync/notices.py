"""The lines about files that a run prints while its workers are running."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from arignote.base.errors import shorten
from arignote.ssh.connection import with_advice
from arignote.ssh.disk.changes import HOME, Change
from arignote.ssh.disk.watch import MOUNTED

_ANNOUNCED_BYTES = 50_000_000
_MOST_DEFERRED = 5


class Notices:
    """Says each thing once.

    Args:
        names: the name of each disk.
        first: the disk of worker 0.
        prefix: see `Original.prefix`.

    Attributes:
        missed: the paths that a worker has asked for, and that stay on their hosts.
    """

    def __init__(
        self, names: Sequence[str], first: int, prefix: str, say: Callable[[str], None]
    ) -> None:
        self._names, self._first, self.prefix, self._say = names, first, prefix, say
        self._deferred = 0
        self._said: set[object] = set()
        self.missed: dict[str, None] = {}

    def once(self, disk: int, text: str) -> None:
        """Say something that a host does."""
        self._once((disk, text), f"{self._names[disk]} {text}")

    def unwatched(self, disk: int, advice: str) -> None:
        """Say that inotify misses changes."""
        if advice != MOUNTED:
            self.once(
                disk, f"cannot watch all folders, so each barrier looks at all files: {advice}"
            )

    def blocked(self, disk: int, path: str) -> None:
        """Say that an open file keeps out another host's version."""
        self.once(
            disk,
            f"has {self.prefix}{path} open for writing, and sees no other host's changes to it "
            "until it is closed: if the workers share open files, use a shared folder",
        )

    def lost_edit(self, version: Change) -> None:
        """Say that the workers will not see a host's part of a file."""
        self.once(
            version.disk,
            f"has changed {self.prefix}{version.path} in place while another host did, so the "
            "workers will not see its part: let each worker write a file of its own, or use a "
            "shared folder",
        )

    def resent(self, disk: int) -> None:
        """Say that a deletion in a mirror is undone."""
        self.once(
            disk,
            "has lost files of yours from its copy, and gets them again: a script must delete "
            "those with Python",
        )

    def deferred(self, disk: int, path: str, why: str) -> None:
        """Name one of the first files that a mirror does not get."""
        self._deferred += 1
        if self._deferred <= _MOST_DEFERRED:
            self.once(disk, f"only gets {self.prefix}{path} if a worker's Python opens it ({why})")

    def not_copied(self, disk: int, path: str, why: str, advice: str) -> None:
        """Name a sibling that a worker uses, and that its host does not get."""
        self.once(disk, f"does not get {self.prefix}{path} ({why}){advice and f': {advice}'}")

    def name_of(self, disk: int) -> str:
        """Return the name of a disk's host."""
        return self._names[disk]

    def fetching(self, disk: int, version: Change) -> None:
        """Name a large checkpoint for which a worker waits."""
        if version.size >= _ANNOUNCED_BYTES:
            self.once(disk, f"fetches {self.prefix}{version.path} ({version.size / 1e6:,.0f} MB)")

    def slow(self, heads: Sequence[Change]) -> None:
        """Name the files for which workers have been waiting long."""
        files = [head for head in heads if head.is_file and (head.disk != HOME or not head.is_lazy)]
        if not (files := sorted(files, key=lambda head: -head.size)):
            return
        writer, megabytes = files[0].disk, sum(head.size for head in files) / 1e6
        paths = shorten([self.prefix + head.path for head in files])
        line = (
            f"the workers wait for {paths} ({megabytes:,.1f} MB) "
            f"from {self._names[writer]}, as on a network disk"
        )
        if self._first != HOME:
            line += ": name localhost first in --hosts, so that worker 0 saves on this host"
        self._once(("slow", writer), line)

    def failed(self, disk: int, path: str, problem: str) -> str:
        """Return the error for a file that cannot reach a disk."""
        return f"{self.prefix}{path} cannot reach {self._names[disk]}: {with_advice(problem)}"

    def _once(self, subject: object, line: str) -> None:
        if subject not in self._said:
            self._said.add(subject)
            self._say(line)
