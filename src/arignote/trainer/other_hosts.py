"""What differs for a worker on another host, which has its own user, code and data."""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from arignote.base.control import HOME_VARIABLE
from arignote.base.errors import UserError
from arignote.base.files import why_unwritable
from arignote.comm.base import Communicator


def own_run_folder(folder: Path) -> Path:
    """Return the run's folder, or the same path below this user's home if it cannot be written."""
    home = os.environ.get(HOME_VARIABLE)
    if home and folder.is_relative_to(home) and why_unwritable(folder):
        return Path.home() / folder.relative_to(home)
    return folder


@contextmanager
def naming_the_host(comm: Communicator) -> Iterator[None]:
    """Add this host and its current folder to an error about files, unless worker 0 runs here."""
    try:
        yield
    except (UserError, FileNotFoundError) as error:
        if 0 in comm.neighbors:
            raise
        where = f"on host {comm.peers[comm.rank].host}, which reads its own files in {Path.cwd()}"
        raise UserError(f"{where}: {error}") from None


def other_code(file: Path, comm: Communicator) -> Iterator[str]:
    """Yield a warning if a host has another version of the model's file; collective."""
    if comm.host_count == 1:
        return
    first, *others = comm.allgather_object(zlib.crc32(file.read_bytes()), "comparing the code")
    hosts = {peer.host for peer, its in zip(comm.peers[1:], others, strict=True) if its != first}
    if hosts:
        yield (
            f"{file.name} on {', '.join(sorted(hosts))} differs from that on {comm.peers[0].host}: "
            "`arignote train` copies no code, so copy it after each change"
        )
