"""The advice for a worker that needs MPI but was started without it."""

from __future__ import annotations

import os
from urllib.parse import quote, unquote

from arignote.base.env_vars import CONNECT_VARIABLE, MPI_COMMAND_VARIABLE

OPT_OUT = f"{CONNECT_VARIABLE}=direct"
"""The setting that allows Arignote to start MPI on remote hosts."""
RISK = (
    "MPI is neither encrypted nor authenticated, so anyone on the network could read your training "
    "traffic and run code as you."
)
_MOST_CHARACTERS = 4000


def command_variables(command: str) -> dict[str, str]:
    """Return the environment variables that tell the workers which command would use MPI."""
    # The escaping keeps the ssh launcher from rewriting the command's paths for remote hosts.
    is_short = len(command) <= _MOST_CHARACTERS
    return {MPI_COMMAND_VARIABLE: quote(os.fsencode(command), safe="")} if is_short else {}


def how_to_use_mpi(workers: int, hosts: int) -> str:
    """Return the command that starts this run with MPI, and a warning if it uses remote hosts."""
    command = unquote(os.environ.get(MPI_COMMAND_VARIABLE, "")) or (
        f"{OPT_OUT} arignote run --hosts HOSTS --set launch.launcher=mpirun SCRIPT"
        if hosts > 1
        else f"arignote run -n {workers} SCRIPT"
    )
    if not command.startswith(OPT_OUT):
        return f"To use MPI, run `{command}`."
    return f"{RISK} If you trust the network, copy the script to every host and run `{command}`."
