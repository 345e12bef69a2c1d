"""Keep Arignote from starting MPI on remote hosts, unless the user sets ARIGNOTE_CONNECT=direct.

Every MPI launch goes through `prepare` in `launch/command.py`, which calls `require_opt_out`. A
command that starts or writes something before that point also calls `require_opt_out` itself.
"""

from __future__ import annotations

import os
import re

from arignote.base.errors import UserError, sentences, shorten
from arignote.base.mpi_advice import OPT_OUT, RISK
from arignote.comm import connect_mode
from arignote.config.settings import Launch
from arignote.launch_common.hosts import find_allocation, is_here, named_hosts

_HOST_OPTION = re.compile(r"(-H|-f|--?(hosts?|machinefile|rankfile)|\S*hostfile)(=.*)?")
_HOSTFILE_VARIABLE = re.compile(r"(I_MPI_)?HYDRA_HOST_FILE|(OMPI|PRTE)_MCA_\w*default_hostfile")


def has_opted_out() -> bool:
    """Return whether the user has allowed unprotected connections between the hosts."""
    return connect_mode.mode() == connect_mode.DIRECT


def guarded_hosts(settings: Launch) -> list[str]:
    """Return the remote hosts on which MPI may start only with the opt-out.

    A single remote host counts too, because mpirun controls its daemon there over the network.
    Hosts that a scheduler has allocated do not count, and srun always runs in an allocation.
    """
    hosts = named_hosts(settings)
    # mpirun reads these lists itself, so we do not know their hosts.
    lists = (
        [] if hosts else list(filter(os.getenv, filter(_HOSTFILE_VARIABLE.fullmatch, os.environ)))
    )
    if any(map(_HOST_OPTION.fullmatch, settings.mpirun_arguments)):
        lists.append("launch.mpirun_arguments")
    if not (hosts or lists) or settings.launcher == "srun" or find_allocation() is not None:
        return []
    remote = [host.name for host in hosts if not is_here(host.name)]
    return remote + [f"the hosts in {name}" for name in lists]


def lacks_opt_out(settings: Launch) -> bool:
    """Return whether an MPI launch with these settings needs the opt-out, which is not set."""
    return bool(guarded_hosts(settings)) and not has_opted_out()


def require_opt_out(settings: Launch, *, action: str = "set", instead: str = "") -> None:
    """Raise a UserError if an MPI launch with these settings needs the opt-out, which is not set.

    Args:
        action: the words before the setting in the error's advice.
        instead: a sentence about how to do without MPI.
    """
    if lacks_opt_out(settings):
        raise UserError(
            sentences(
                f"this command would start MPI on {shorten(guarded_hosts(settings))}. {RISK}",
                f"If you trust the network, {action} {OPT_OUT}.",
                instead,
            )
        )


def with_opt_out(command: str, settings: Launch) -> str:
    """Return a command to suggest during an MPI run, with the opt-out if the run has used it."""
    has_hosts = settings.hosts or settings.hostfile
    return f"{OPT_OUT} {command}" if has_hosts and has_opted_out() else command
