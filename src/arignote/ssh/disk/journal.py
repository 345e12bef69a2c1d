"""A mirror's record of what has changed in it since the workers have started.

With it, the next start tells the only copy of a result from a cached file. A line is one of:

    ["synced", path, the entry in the mirror, the entry in the user's folder]
    ["closed", path, the entry in the mirror]       a process here has written the whole file
    ["open", path]                                  a process here has begun to write it
"""

from __future__ import annotations

import json
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.ssh.disk.listing import Entry, Listing, Type

UNKNOWN = Entry(Type.FILE, 0, size=-1)
"""It equals no file."""
ABSENT = Entry(Type.FILE, 0, size=-2)
"""It stands for a path that has been removed."""
_SPARE_LINES = 10_000


class Journal:
    """The lines of `file`, up to one that a crash has cut off.

    Attributes:
        ours: the mirror's entries whose contents the launcher has dealt with.
        theirs: what the user's folder then had at these paths.
        written: the entry of each file that was closed since, and None for each open one.
        earlier: under release 0.7.0, the versions that may have reached the user's folder.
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
        """Add a line, which `save` writes."""
        self._take(kind, path, *entries)
        self._unsaved.append([kind, path, *entries])

    def save(self) -> None:
        """Write the new lines. On a full disk, the next start puts more files aside."""
        lines, self._unsaved = self._unsaved, []
        if not lines:
            return
        # The first lines must not follow a broken one, and a log adds lines without end.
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
        """Take a line of release 0.7.0, whose large files only came back at the end."""
        path, content_id, is_open = version[0], version[2], version[7]
        if is_own:
            self._own_contents.add(content_id)
        if entry:
            self.earlier[path] += [Entry(*version[1]), ABSENT]
            # If another host has renamed our file, this is still its only copy.
            if content_id in self._own_contents:
                self.written[path] = None if is_open else Entry(*entry)
            else:
                self._take("synced", path, entry, version[1])
