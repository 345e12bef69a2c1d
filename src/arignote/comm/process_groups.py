"""The process groups of a run: workers and, after them, parameter servers."""

from __future__ import annotations

import os
import sys
import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from arignote.base import control
from arignote.base.errors import UserError

if TYPE_CHECKING:
    from arignote.comm.base import Communicator

WORKERS_VARIABLE = "ARIGNOTE_WORKERS"
"""Set by our launcher to the number of workers."""
SERVERS_VARIABLE = "ARIGNOTE_SERVERS"
"""Set by our launcher to the number of parameter servers."""

_SIZE_VARIABLES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MPI_LOCALNRANKS")
"""Set by mpirun and srun when a user starts the script with them."""


@dataclass(frozen=True)
class ProcessGroups:
    """The communicators of a run."""

    whole: Communicator
    """All ranks: workers first, then servers."""
    workers: Communicator
    """Only the workers (on a server: only the servers)."""
    servers: int
    """Number of servers; if 0, worker 0 also acts as the server."""

    @property
    def is_server(self) -> bool:
        """Whether this rank is a server."""
        return self.whole.rank >= self.whole.size - self.servers

    @property
    def one_host(self) -> bool:
        """Whether all ranks are on one host."""
        return self.whole.host_count == 1


def form_groups(whole: Communicator, servers: int) -> ProcessGroups:
    """Split all ranks into workers and servers; collective."""
    if not servers:
        return ProcessGroups(whole, whole, 0)
    workers = whole.size - servers
    whole.peers = tuple(
        replace(peer, kind="worker" if rank < workers else "server")
        for rank, peer in enumerate(whole.peers)
    )
    groups = ProcessGroups(whole, whole.split(int(whole.rank >= workers)), servers)
    if groups.is_server:
        # Servers wait for as long as workers load data or validate. Deadlines are up to the
        # workers, which check each other and the servers.
        whole.timeout_seconds = threading.TIMEOUT_MAX
    return groups


def open_groups(timeout_seconds: float) -> ProcessGroups:
    """All ranks of the run; see `open_communicator`."""
    return form_groups(
        open_communicator(timeout_seconds), int(os.environ.get(SERVERS_VARIABLE, "0"))
    )


def open_communicator(timeout_seconds: float) -> Communicator:
    """All ranks that MPI started, or a single worker if no launcher was used.

    Raises:
        UserError: as `join_mpi`.
    """
    expected = os.environ.get("SLURM_STEP_NUM_TASKS")
    if WORKERS_VARIABLE in os.environ:
        servers = int(os.environ.get(SERVERS_VARIABLE, "0"))
        expected = str(int(os.environ[WORKERS_VARIABLE]) + servers)
    if expected is None and any(int(os.environ.get(v, "1")) > 1 for v in _SIZE_VARIABLES):
        started = None
    elif expected is None and int(os.environ.get("WORLD_SIZE", "1")) > 1 and "RANK" in os.environ:
        count = os.environ["WORLD_SIZE"]
        raise UserError(
            f"started as one of {count} processes by torchrun, which does not start MPI: use "
            f"`arignote run -n {count} SCRIPT`, or mpirun"
        )
    elif expected is None or int(expected) == 1:
        from arignote.comm.serial import SerialCommunicator

        control.mark(control.JOINED)
        return SerialCommunicator()
    else:
        started = int(expected)
    from arignote.comm.mpi import join_mpi

    return join_mpi(expected_size=started, timeout_seconds=timeout_seconds)


def leave_mpi() -> None:
    """Finalize MPI now, if this process has initialized it, instead of at interpreter exit."""
    if "mpi4py.MPI" in sys.modules:
        from mpi4py import MPI

        if MPI.Is_initialized() and not MPI.Is_finalized():
            MPI.Finalize()
