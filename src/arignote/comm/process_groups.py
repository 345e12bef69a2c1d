"""Detect how this process was launched, and create the communicators for workers and servers."""

from __future__ import annotations

import os
import sys
import threading
from dataclasses import dataclass, replace
from importlib.util import find_spec
from typing import TYPE_CHECKING

from arignote.base import control, env_vars
from arignote.base.errors import INSTALL_MPI, UserError
from arignote.base.mpi_advice import how_to_use_mpi
from arignote.comm import connect_mode
from arignote.comm.rendezvous import (
    Rendezvous,
    default_group_size,
    find_rendezvous,
    size_in_variables,
)

if TYPE_CHECKING:
    from arignote.comm.base import Communicator

WORKERS_VARIABLE = "ARIGNOTE_WORKERS"
"""Set by our launcher to the number of workers."""
SERVERS_VARIABLE = "ARIGNOTE_SERVERS"
"""Set by our launcher to the number of parameter servers."""

_MPIRUN_VARIABLES = ("OMPI_COMM_WORLD_SIZE", "MPI_LOCALNRANKS")
_SIZE_VARIABLES = (*_MPIRUN_VARIABLES, "PMI_SIZE")
"""Set by mpirun and srun when a user starts the script with them."""
_TASKS_VARIABLE = "SLURM_STEP_NUM_TASKS"
_TORCHRUN_VARIABLE = "TORCHELASTIC_RUN_ID"
"""Set by torchrun, and by the launchers that are built on it."""


@dataclass(frozen=True)
class ProcessGroups:
    """A communicator for all ranks, and another for only the workers or only the servers."""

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
    """Split the ranks into workers and parameter servers. All ranks must call this."""
    if not servers:
        return ProcessGroups(whole, whole, 0)
    workers = whole.size - servers
    whole.peers = tuple(
        replace(peer, kind="worker" if rank < workers else "server")
        for rank, peer in enumerate(whole.peers)
    )
    groups = ProcessGroups(whole, whole.split(int(whole.rank >= workers)), servers)
    if groups.is_server:
        # Servers never time out, because workers may take a long time to load data or validate. The
        # workers detect unresponsive workers and servers.
        whole.timeout_seconds = threading.TIMEOUT_MAX
    return groups


def open_groups(timeout_seconds: float, rendezvous: Rendezvous | None = None) -> ProcessGroups:
    """Connect to the other ranks, and split them into workers and parameter servers."""
    return form_groups(
        open_communicator(timeout_seconds, rendezvous), int(os.environ.get(SERVERS_VARIABLE, "0"))
    )


def started_by_mpi() -> bool:
    """Return whether Arignote's MPI launcher, mpirun, or srun with PMI started this process."""
    if WORKERS_VARIABLE in os.environ:
        return True
    if _torchrun_hides_mpi():
        return False
    sizes = [*_SIZE_VARIABLES, *([_TASKS_VARIABLE] if "PMIX_RANK" in os.environ else [])]
    return any(int(os.environ.get(name, "1")) > 1 for name in sizes)


def _torchrun_hides_mpi() -> bool:
    """Return whether torchrun started this worker in a way that prevents it from using MPI.

    If each torchrun starts a single worker, that worker inherits a unique MPI rank. But torchrun
    closes the descriptor PMI_FD, without which MPICH cannot find the other ranks.
    """
    if _TORCHRUN_VARIABLE not in os.environ or (size := size_in_variables()) == 1:
        return False
    # Unlike LOCAL_WORLD_SIZE, the number of torchruns is the same on all hosts.
    return os.environ.get("GROUP_WORLD_SIZE") != str(size) or "PMI_FD" in os.environ


def rendezvous_without_mpi() -> Rendezvous | None:
    """Return this process's torch.distributed rendezvous, or None if it uses MPI or runs alone.

    Raises:
        UserError: see `find_rendezvous`.
    """
    # A single srun task inherits the variables that the batch script exported for other steps.
    is_only_task = os.environ.get(_TASKS_VARIABLE) == "1" and _TORCHRUN_VARIABLE not in os.environ
    if started_by_mpi() or (is_only_task and default_group_size() <= 1):
        return None
    # Some MPI libraries can connect srun's tasks without any variable that we recognize.
    return find_rendezvous(may_use_mpi=(_expected_size() or 1) > 1)


def open_communicator(timeout_seconds: float, rendezvous: Rendezvous | None = None) -> Communicator:
    """Create an MPI, Gloo or single-process communicator, depending on how the job was launched.

    Args:
        rendezvous: how the workers find each other without MPI, if the script specified it.

    Raises:
        UserError: see `join_mpi` and `find_rendezvous`.
        LostWorkerError: see `join_gloo`.
    """
    expected, is_mpi = _expected_size(), started_by_mpi()
    if not is_mpi:
        connect_mode.keep_on_loopback()
        rendezvous = rendezvous or rendezvous_without_mpi()
        if rendezvous is not None:
            from arignote.comm.gloo import join_gloo

            return join_gloo(rendezvous, timeout_seconds)
    if expected == 1 or (expected is None and not is_mpi):
        from arignote.comm.serial import SerialCommunicator

        if not is_mpi and (size := size_in_variables()) > 1:
            sys.stderr.write(
                f"arignote: WORLD_SIZE is {size}, but srun started only one task, so this worker "
                f"will run alone. If it should be one of {size} workers, unset the "
                f"{_TASKS_VARIABLE} environment variable.\n"
            )
        control.mark(control.JOINED)
        return SerialCommunicator()
    from arignote.comm.mpi import join_mpi

    by_srun = expected is not None and WORKERS_VARIABLE not in os.environ
    comm = join_mpi(expected_size=expected, timeout_seconds=timeout_seconds, by_srun=by_srun)
    if connect_mode.is_forwarding_asked() and comm.host_count > 1:
        raise UserError(
            f"{env_vars.CONNECT_VARIABLE}={connect_mode.mode()} does not work with workers started "
            "by MPI, because MPI opens its own ports. Start torchrun on each host, or unset this "
            "environment variable."
        )
    return comm


def _expected_size() -> int | None:
    """Return the number of processes started by Arignote's launcher or srun, or else None."""
    if WORKERS_VARIABLE in os.environ:
        return int(os.environ[WORKERS_VARIABLE]) + int(os.environ.get(SERVERS_VARIABLE, "0"))
    # The tasks of srun may be other launchers, or their daemons.
    has_inner_launcher = _torchrun_hides_mpi() or os.environ.keys() & _MPIRUN_VARIABLES
    if has_inner_launcher or _TASKS_VARIABLE not in os.environ:
        return None
    return int(os.environ[_TASKS_VARIABLE])


def require_mpi(comm: Communicator, feature: str, instead: str) -> None:
    """Raise a UserError if the workers were started without MPI, which `feature` needs."""
    if not comm.uses_gloo:
        return
    advice = how_to_use_mpi(comm.size, comm.host_count)
    how = "over ssh" if env_vars.HOSTS_VARIABLE in os.environ else "for example, by torchrun"
    raise UserError(
        f"{feature} requires MPI, but the {comm.size} workers were started without it ({how}). "
        f"{advice} Alternatively, {instead}."
        if find_spec("mpi4py")
        else f"{feature} requires MPI, but mpi4py is not installed. {INSTALL_MPI} {advice}"
    )


def leave_mpi() -> None:
    """Finalize MPI now, if this process has initialized it, instead of at interpreter exit."""
    if "mpi4py.MPI" in sys.modules:
        from mpi4py import MPI

        if MPI.Is_initialized() and not MPI.Is_finalized():
            MPI.Finalize()
