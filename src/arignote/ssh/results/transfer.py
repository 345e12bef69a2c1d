"""Copy single result files between the local host and a remote host's agent."""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from arignote.ssh.disk.listing import OURS, Entry, Type, entry_at
from arignote.ssh.disk.staging import digest_at
from arignote.ssh.protocol.results import CHUNK_BYTES, Results

THREADS = 32
"""How many files to transfer at once, so that small files do not each wait for a round trip."""


@contextmanager
def downloaded(
    agent: Results,
    there: str,
    entry: Entry,
    folder: Path,
    count: Callable[[int], None] = lambda _: None,
    *,
    offset: int = 0,
    head: tuple[Path, int] | None = None,
) -> Iterator[Path]:
    """Download a remote file to a temporary path in `folder`, from which the caller moves it.

    Args:
        count: called with the size of each chunk.
        offset: the number of bytes to skip in the remote file.
        head: a local file, and the number of its bytes to put in front of the remote bytes.
    """
    path = folder / f"{OURS}-{uuid.uuid4().hex}"
    try:
        with path.open("xb") as file:
            path.chmod(entry.mode & 0o777)
            if head:
                with head[0].open("rb") as old:
                    shutil.copyfileobj(old, file)
                file.seek(file.truncate(head[1]))
            while offset < entry.size:
                if not (data := agent.read(there, offset)[: entry.size - offset]):
                    raise OSError(errno.EIO, "the file was truncated during the transfer")
                offset += file.write(data)
                count(len(data))
        os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
        yield path
    finally:
        path.unlink(missing_ok=True)


def upload(agent: Results, path: Path, entry: Entry, there: str) -> None:
    """Send a local file to the placeholder that was created for its `entry` at `there`."""
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
        for offset in range(0, entry.size or 1, CHUNK_BYTES):
            if len(data := file.read(size := min(CHUNK_BYTES, entry.size - offset))) < size:
                raise OSError(errno.EIO, f"{path} was truncated during the transfer")
            agent.fill(there, offset, data)


def identical(agent: Results, files: Mapping[Path, tuple[str, Entry]]) -> set[Path]:
    """Return the local paths whose files have the same contents as the given remote files."""
    entries = {path: entry_at(path.parent, path.name) for path in files}
    alike = [
        path
        for path, ours in entries.items()
        if ours and ours.type == Type.FILE and ours.size == files[path][1].size
    ]
    theirs = agent.digests([files[path][0] for path in alike]) if alike else []
    return {
        path for path, other in zip(alike, theirs, strict=True) if "" != other == digest_at(path)
    }


def has_own_disk(agent: Results, folder: Path, there: str) -> bool:
    """Return whether a host's directory `there` is known to be separate from the local `folder`."""
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=folder, prefix=f"{OURS}-") as file:
        return not agent.sees(f"{there}/{Path(file.name).name}")
    return False
