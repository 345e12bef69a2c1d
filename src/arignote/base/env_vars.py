"""The environment variables that a launcher gives its workers; `rule_names.py` has the rule's."""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import Mapping

CONTROL_VARIABLE = "ARIGNOTE_CONTROL"
_OPEN_MPI = ("PRTE_MCA_prte_tmpdir_base", "OMPI_MCA_orte_tmpdir_base")
"""The variables for the folder of Open MPI's launcher on all hosts (versions 5 and 4)."""
RESTARTED_VARIABLE = "ARIGNOTE_RESTARTED"
"""It is set if the workers of a script replace others."""
RUN_VARIABLE = "ARIGNOTE_RUN"
"""It names the fork server of a script that may be restarted."""
RESTARTABLE_VARIABLE = "ARIGNOTE_RESTARTABLE"
"""It names a run over ssh that may be restarted, and has no fork server."""
SHARES_VARIABLE = "ARIGNOTE_SHARES"
"""It has the ratio in which the workers divide the samples of each step."""
CONNECT_VARIABLE = "ARIGNOTE_CONNECT"
"""It says whether workers without MPI connect directly, or through the master port."""
ADMITTED_VARIABLE = "ARIGNOTE_ADMITTED"
"""It has the addresses that may use the master port besides loopback, with spaces between them."""
HOSTS_VARIABLE = "ARIGNOTE_HOST_NAMES"
"""In a run over ssh, it has the user's name for each host, with its number of workers."""
MASTER_VARIABLE = "ARIGNOTE_MASTER"
"""It has the rank, the world size, the master address and the port that our launcher has given."""
PLACE_VARIABLE = "ARIGNOTE_PLACE"
"""It passes a worker's place down the processes of its command; see `ssh/worker/rank_env.py`."""
GROUPED_VARIABLE = "ARIGNOTE_GROUPED"
"""It is set once a worker has joined the others. Then it and its children may have any groups."""
NO_COMPILER_VARIABLE = "ARIGNOTE_NO_COMPILER"
"""It is set if the launcher has warned that Triton lacks a C compiler on this host."""
DEFAULT_THREADS_VARIABLE = "ARIGNOTE_DEFAULT_THREADS"
"""Set if `OMP_NUM_THREADS=1` is only torchrun's default, which the `deepspeed` command removes."""
PATIENCE_VARIABLE = "ARIGNOTE_START_TIMEOUT"
"""It has `launch.start_timeout_seconds`, unless that is the default; see `outage.py`."""
RELAY_VARIABLE = "ARIGNOTE_RELAY"
"""It is set if the launcher creates the marks that lines on stderr name; see `control.mark`."""
LAUNCHER_VARIABLE = "ARIGNOTE_LAUNCHER_ID"
"""It is set for our trainer. It tells apart the runs of containers that share /tmp."""
HOME_VARIABLE = "ARIGNOTE_LAUNCHERS_HOME"
"""It has the home folder of the user who has started our trainer on several hosts."""
JOINED_VARIABLE = "ARIGNOTE_JOINED"
"""By it a worker's children know that they must not join the run; see `session/children.py`."""
_RANKS = ("OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", "SLURM_PROCID")
"""The variables in which launchers tell a process its rank."""
_OF_PMI = ("PMIX_NAMESPACE", "PMI_FD", "PMI_PORT")
OF_JOB = (CONTROL_VARIABLE, *_OF_PMI, "SLURM_STEP_ID", "ARIGNOTE_STARTED")
"""Variables that change if a worker starts a whole run of its own with a launcher of MPI."""


def checksum(*variables: str) -> int:
    """Return a checksum of the values of some variables."""
    return zlib.crc32(repr([os.environ.get(name) for name in variables]).encode())


def leave_mpi_job(joined: str) -> None:
    """Let a worker's child be alone if it initializes MPI. `joined` is the worker's variable."""
    for name in [name for name in os.environ if name.startswith((*_OF_PMI, "PMIX_SERVER_"))]:
        del os.environ[name]
    pid, _, *rest = joined.split()
    os.environ[JOINED_VARIABLE] = " ".join([pid, str(checksum(*OF_JOB)), *rest])


def of_control_folder(
    folder: str, environment: dict[str, str], *, on_one_host: bool
) -> dict[str, str]:
    """The variables by which the processes of a run find the control folder."""
    added = {CONTROL_VARIABLE: folder}
    # Other hosts do not have the folder, and Open MPI refuses more than one of these parameters.
    if on_one_host and not any(name.endswith("tmpdir_base") for name in environment):
        added |= dict.fromkeys(_OPEN_MPI, folder)
    return added


def without_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """`environment` without what a launcher has added."""
    ours = {CONTROL_VARIABLE, RELAY_VARIABLE, RESTARTED_VARIABLE, RUN_VARIABLE, PLACE_VARIABLE}
    ours |= {RESTARTABLE_VARIABLE, GROUPED_VARIABLE, NO_COMPILER_VARIABLE, ADMITTED_VARIABLE}
    ours |= {HOSTS_VARIABLE, MASTER_VARIABLE, PATIENCE_VARIABLE, DEFAULT_THREADS_VARIABLE}
    if CONTROL_VARIABLE in environment:
        ours |= {n for n in _OPEN_MPI if environment.get(n) == environment[CONTROL_VARIABLE]}
    return {name: value for name, value in environment.items() if name not in ours}


def own_rank() -> str:
    """The rank that MPI's launcher has given this process; known before it joins."""
    return next((os.environ[name] for name in _RANKS if name in os.environ), "0")


def host_of(rank: int, own_name: str) -> str:
    """Return a worker's host as the user has named it, or else by its `own_name`."""
    hosts = json.loads(os.environ.get(HOSTS_VARIABLE) or "[]")
    names = [name for name, workers in hosts for _ in range(workers)]
    return str(names[rank]) if rank < len(names) else own_name
