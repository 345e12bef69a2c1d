"""A mirror's record of what has changed in it since the workers have started.

Each line has a path, its entry on this disk, its version, and whether this host has made the
change. With that, an agent that replaces a lost one knows what must come back. And a later run
does not take the files that came from other hosts for this host's work.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.listing import Entry, Listing
from arignote.ssh.sync.changes import Change, change_in

Line = tuple[Change, Entry | None, bool]


def append(file: Path, lines: list[Line]) -> None:
    """Add lines to the journal."""
    with file.open("a") as journal:
        journal.writelines(f"{json.dumps(line)}\n" for line in lines)


def read(file: Path) -> Iterator[Line]:
    """Yield the lines, up to one that a crash has cut off."""
    with suppress(OSError, ValueError), file.open() as journal:
        for version, entry, is_own in map(json.loads, journal):
            yield change_in(version), entry and Entry(*entry), is_own


def received_in(file: Path) -> Listing:
    """Return the entries that the mirror has from other hosts."""
    last = {version.path: (entry, is_own) for version, entry, is_own in read(file)}
    return {path: entry for path, (entry, is_own) in last.items() if entry and not is_own}
