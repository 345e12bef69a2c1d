"""Handle workers on remote hosts, whose home directory and files may differ."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from arignote.base.env_vars import HOME_VARIABLE
from arignote.base.errors import UserError
from arignote.base.files import why_unwritable
from arignote.comm.base import Communicator


def own_run_folder(folder: Path) -> Path:
    """Return the path of the run directory on this host.

    A path under the launcher's home directory that is not writable here is remapped to this user's
    home directory.
    """
    home = os.environ.get(HOME_VARIABLE)
    if home and folder.is_relative_to(home) and why_unwritable(folder):
        return Path.home() / folder.relative_to(home)
    return folder


@contextmanager
def reading_own_files(comm: Communicator, what: str, *, alone: bool = False) -> Iterator[None]:
    """Re-raise a remote host's file error on all workers. All ranks must enter this context.

    If only the failing worker exited, MPICH might crash the others and trigger a pointless restart.

    Args:
        alone: raise the error only on this worker, since the others may be waiting elsewhere.
    """
    problem = ""
    try:
        yield
    except (UserError, FileNotFoundError) as error:
        if 0 in comm.neighbors:
            raise
        host = comm.peers[comm.rank].host
        problem = (
            f"on host {host} (every host needs its own copy of the files; the working directory is "
            f"{Path.cwd()}): {error}"
        )
        if alone:
            raise UserError(problem) from None
    for line in filter(None, comm.allgather_object(problem, what)):
        raise UserError(line)
