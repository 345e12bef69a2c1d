"""An on-disk journal of the file changes in a remote host's mirror (cached directory copy).

The journal covers the time since the workers started. The next launch uses it to distinguish
results that exist only in the mirror from cached copies. Each line is one of:

    ["synced", path, the entry in the mirror, the entry on the local host]
    ["closed", path, the entry in the mirror]       a process on this host finished the file
    ["open", path]                                  a process on this host started writing it
"""

from __future__ import annotations

import json
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.ssh.disk.listing import Entry, Listing, Type

UNKNOWN = Entry(Type.FILE, 0, size=-1)
"""A sentinel entry that does not match any real file."""
ABSENT = Entry(Type.FILE, 0, size=-2)
"""A sentinel entry for a path that has been deleted."""
_SPARE_LINES = 10_000


class Journal:
    """A log of which files were written or synchronized, stored as JSON lines in `file`.

    Loading stops at the first line that was truncated by a crash.

    Attributes:
        ours: the mirror's entries whose contents the launcher has already handled.
        theirs: the local host's entries for the same paths at that time.
        written: the entry of each file that was closed since then, or None if it is still open.
        earlier: in a release 0.7.0 journal, the versions that may have reached the local host.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self.ours: Listing = {}
        self.theirs: Listing = {}
        self.written: dict[str, Entry | None] = {}
        self.earlier: dict[str, list[Entry]] = defaultdict(list)
        self._own_contents: set[str] = set()
        self._unsaved: list[Any] = []
        self._count = 0
        with suppress(OSError, ValueError, TypeError, LookupError), file.open() as lines:
            for line in map(json.loads, lines):
                (self._take if isinstance(line[0], str) else self._take_old)(*line)

    def add(self, kind: str, path: str, *entries: Entry) -> None:
        """Record an event in memory. The next call to `save` writes it to disk."""
        self._take(kind, path, *entries)
        self._unsaved.append([kind, path, *entries])

    def save(self) -> None:
        """Write the unsaved records to disk, ignoring errors such as a full disk.

        If records are lost, the next launch backs up more files than necessary.
        """
        lines, self._unsaved = self._unsaved, []
        if not lines:
            return
        # Rewrite the file on the first save, because it may end with a truncated line, and when it
        # has grown too long, because a log file adds records indefinitely.
        starts_anew = (
            not 0 < self._count < 4 * len(self.ours) + 2 * len(self.written) + _SPARE_LINES
        )
        if starts_anew:
            lines = [["synced", path, self.ours[path], self.theirs[path]] for path in self.ours]
            lines += [["closed", p, e] if e else ["open", p] for p, e in self.written.items()]
        count, self._count = len(lines) + (0 if starts_anew else self._count), 0
        target = self._file.with_suffix(".new") if starts_anew else self._file
        with suppress(OSError):
            with target.open("w" if starts_anew else "a") as file:
                file.writelines(f"{json.dumps(line)}\n" for line in lines)
            target.replace(self._file)
            self._count = count

    def _take(self, kind: str, path: str, ours: Any = None, theirs: Any = None) -> None:
        if kind == "synced":
            self.ours[path], self.theirs[path] = Entry(*ours), Entry(*theirs)
            if self.written.get(path) == self.ours[path]:
                del self.written[path]
        else:
            self.written[path] = ours and Entry(*ours)

    def _take_old(self, version: list[Any], entry: Any, is_own: bool) -> None:
        """Load a record in the format of release 0.7.0, which returned large files only at exit."""
        path, content_id, is_open = version[0], version[2], version[7]
        if is_own:
            self._own_contents.add(content_id)
        if entry:
            self.earlier[path] += [Entry(*version[1]), ABSENT]
            # If another host renamed a file that we wrote, the mirror still has the only copy.
            if content_id in self._own_contents:
                self.written[path] = None if is_open else Entry(*entry)
            else:
                self._take("synced", path, entry, version[1])
