"""Build the mpirun or srun command line that starts all processes of a run.

In a Slurm allocation, the launcher is srun if Slurm has a PMI plugin that our MPI supports.
Otherwise it is the mpirun in this Python environment or on PATH. A single worker needs no launcher.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from arignote.base import env_vars, outage
from arignote.base.devices import DEVICES_VARIABLE, any_accelerator
from arignote.base.errors import INSTALL_MPI, UserError
from arignote.comm.link_rate import LINK_VARIABLE
from arignote.config.settings import Launch
from arignote.launch.flavors.base import Direct, Flavor, Job
from arignote.launch.flavors.mpich import MPICH, RENAMED_MPICH, IntelMPI
from arignote.launch.flavors.openmpi import OpenMPI
from arignote.launch.flavors.slurm import Slurm, usable_pmi, wanted_pmi
from arignote.launch_common.hosts import is_here, refuse_inside_srun
from arignote.launch_common.mpi_guard import guarded_hosts, require_opt_out
from arignote.launch_common.mpirun import find_mpirun, has_mpi4py
from arignote.launch_common.placement import Placement, devices_here, place
from arignote.launch_common.slurm_gpus import for_daemons
from arignote.launch_common.variables import (
    asked_variables,
    for_other_hosts,
    secrets_left,
    without_secrets,
)

NO_MPI = (
    "no MPI found: several workers require the mpi4py package, and mpirun or mpiexec in this "
    f"Python environment or on PATH. {INSTALL_MPI} A single worker does not need MPI."
)
_LEAST_SHARED_BYTES = 16 * 2**20
"""The size of Open MPI's shared memory segments."""


@dataclass(frozen=True)
class Launched:
    """A prepared launch command, with its environment and where its workers will run."""

    argv: list[str]
    environment: dict[str, str]
    flavor: Flavor
    forwarded: dict[str, str]
    """The environment variables that are forwarded to workers on remote hosts."""
    local_processes: int = 0
    """The number of workers and servers if all run on this host, else 0."""
    here: bool = False
    """Whether any workers run on the local host."""
    variables: dict[str, str] = field(default_factory=dict)
    """The environment variables that the caller of `prepare` set for all workers."""
    secrets_left: list[str] = field(default_factory=list)
    """The names of environment variables with credentials that some workers do not receive."""
    job: Job | None = None
    """The job description from which `argv` was built."""
    problem: str = ""
    """Why the hosts cannot reach each other, if the network test failed (see `host_setup.py`)."""
    doubt: str = ""
    """Another possible reason why MPI might fail to connect the hosts."""

    def shell(self) -> str:
        """Return the launch command as a quoted shell command line, hiding any secrets in it."""
        assignments = [f"{name}={shlex.quote(value)}" for name, value in self.variables.items()]
        return without_secrets(" ".join([*assignments, shlex.join(self.argv)]))


def prepare(
    settings: Launch,
    command: list[str],
    placement: Placement | None = None,
    variables: Mapping[str, str] | None = None,
) -> Launched:
    """Build the launch command that runs `command` as every worker and parameter server.

    Args:
        variables: environment variables to set for the workers on all hosts.

    Raises:
        UserError: the placement does not fit, MPI is missing or not allowed on remote hosts, or
            there is too little shared memory.
    """
    placement = placement or place(settings)
    require_opt_out(settings)
    found = find_launcher(settings)
    if placement.warning:
        _warn_once(placement.warning)
    environment = {**found.flavor.environment, **env_vars.without_variables(os.environ)}
    if guarded_hosts(settings):
        # The opt-out is meant for the launcher. In a worker, it would make `import torch` install
        # the patches for DDP scripts.
        environment.pop(env_vars.CONNECT_VARIABLE, None)
    if found.flavor.has_launcher and not isinstance(found.flavor, Slurm):
        environment = for_daemons(environment, placement.gpus)
    variables = dict(variables or {})
    environment |= worker_environment(placement) | variables
    if settings.devices:
        environment[DEVICES_VARIABLE] = ",".join(settings.devices)
    if settings.link_mbit:
        environment[LINK_VARIABLE] = str(settings.link_mbit)
    environment |= outage.variables(settings.start_timeout_seconds)
    if found.library:
        environment |= mpi4py_variables(found.library, environment)
    hosts = placement.hosts
    for host in hosts:
        if not host.suits_mpi:
            raise UserError(
                f"MPI cannot use the host name {host.name!r}. Define an alias for it in "
                "~/.ssh/config, or add --set launch.launcher=ssh to make `arignote run` launch "
                "over ssh."
            )
    on_one_host = not hosts or (len(hosts) == 1 and is_here(hosts[0].name))
    if on_one_host and placement.processes > 1:
        _check_shared_memory()
    # Workers on GPUs bind themselves near their GPU (comm/location.py). Containers with a CPU quota
    # share the host's cores, and would all bind to the same ones.
    can_bind = not (any_accelerator(devices_here(settings)) or placement.has_quota)
    job = Job(
        program=found.program,
        placement=placement,
        bind=settings.bind and can_bind,
        command=tuple(command),
        environment=forwarded_environment(settings, placement, environment) | variables,
        extra=tuple(settings.mpirun_arguments),
        as_root=os.geteuid() == 0,
        tune_ethernet=settings.ethernet_tuning,
        on_one_host=on_one_host,
        launcher_environment=environment,
    )
    argv = found.flavor.argv(job)
    local_processes = placement.processes if on_one_host else 0
    here = on_one_host or any(is_here(host.name) for host in hosts)
    all_get_all = found.flavor.forwards_all or all(is_here(host.name) for host in hosts)
    left = [] if all_get_all else secrets_left(environment, job.environment)
    flavor, forwarded = found.flavor, job.environment
    return Launched(
        argv, environment, flavor, forwarded, local_processes, here, variables, left, job
    )


@cache
def _warn_once(text: str) -> None:
    sys.stderr.write(f"arignote: {text}\n")


def _check_shared_memory() -> None:
    """Raise a UserError if /dev/shm is too full for MPI, which would otherwise crash."""
    try:
        free = shutil.disk_usage("/dev/shm").free
    except OSError:
        return
    if free < _LEAST_SHARED_BYTES:
        raise UserError(
            f"/dev/shm has only {free // 1024:,} KiB free, but MPI needs "
            f"{_LEAST_SHARED_BYTES // 1024:,} KiB to connect the workers on a host. Delete files "
            "from /dev/shm, or enlarge it with `mount -o remount,size=1g /dev/shm` (in Docker, "
            "pass --shm-size=1g)."
        )


def worker_environment(placement: Placement) -> dict[str, str]:
    """Return the environment variables that are set for every worker."""
    threads = str(placement.threads)
    return {
        "ARIGNOTE_WORKERS": str(placement.workers),
        "ARIGNOTE_SERVERS": str(placement.servers),
        "OMP_NUM_THREADS": threads,
        "MKL_NUM_THREADS": threads,
        # Avoids a harmless message of Open MPI 5.0.
        "OMPI_MCA_osc": "^ucx",
        # Disable Open MPI's crash handler, which may hang while it prints a stack trace.
        "OMPI_MCA_opal_signal": os.environ.get("OMPI_MCA_opal_signal", ""),  # noqa: SIM112
    }


def forwarded_environment(
    settings: Launch, placement: Placement, environment: dict[str, str]
) -> dict[str, str]:
    """Return the subset of `environment` that is forwarded to workers on remote hosts.

    Raises:
        UserError: `launch.environment` names a variable that is not set.
    """
    asked = asked_variables(settings, environment)
    return for_other_hosts(environment, {*asked, *worker_environment(placement)})


@dataclass(frozen=True)
class FoundLauncher:
    """A launcher program, such as mpirun or srun, that was found on this machine."""

    program: str
    flavor: Flavor
    version: str
    library: str
    """The path of the matching MPI library, or empty if mpi4py must find the library itself."""


def find_launcher(settings: Launch) -> FoundLauncher:
    """Choose how to start the workers: with srun, with mpirun, or directly without MPI.

    Raises:
        UserError: no launcher was found, or it is not supported.
    """
    refuse_inside_srun()
    if settings.launcher == "ssh":
        raise UserError(
            "launch.launcher='ssh' is only supported by `arignote run`. Remove the setting for "
            "this command."
        )
    alone = settings.workers == 1 and not settings.hosts and not settings.hostfile
    if alone and not _outside_our_nodes():
        return FoundLauncher("", Direct(), "", "")
    if not (alone or has_mpi4py()):
        raise UserError(NO_MPI)
    mpirun = find_mpirun(settings)
    asked = settings.launcher == "srun"
    if asked or (settings.launcher == "auto" and "SLURM_JOB_ID" in os.environ):
        found = _srun(mpirun, alone=alone, asked=asked)
        if found is not None:
            return found
    if mpirun is None:
        raise UserError(NO_MPI)
    version = _version(mpirun)
    flavor = _flavor(mpirun, version)
    return FoundLauncher(mpirun, flavor, _title(version), _library(mpirun, flavor))


def _outside_our_nodes() -> bool:
    """Return whether we are in a Slurm allocation but on the login node, as under salloc."""
    return "SLURM_JOB_ID" in os.environ and "SLURMD_NODENAME" not in os.environ


def _srun(mpirun: str | None, *, alone: bool, asked: bool) -> FoundLauncher | None:
    """Return srun with a PMI plugin that our MPI supports, or None to fall back to mpirun.

    Raises:
        UserError: srun cannot start the workers, and there is no alternative.
    """
    srun = shutil.which("srun")
    if srun is None and asked:
        raise UserError(
            "launch.launcher is set to 'srun', but srun was not found on PATH. Use mpirun instead."
        )
    if srun is None:
        return None
    if alone:
        return FoundLauncher(srun, Slurm("none"), "Slurm", "")
    version = "" if mpirun is None else _version(mpirun)
    flavor = OpenMPI() if "Open MPI" in version else MPICH()
    try:
        pmi = usable_pmi(srun, wanted_pmi(version, os.environ))
    except UserError:
        if asked or mpirun is None:
            raise
        return None
    return FoundLauncher(
        srun, Slurm(pmi), f"Slurm ({pmi})", _library(mpirun, flavor) if mpirun else ""
    )


def _version(program: str) -> str:
    """Return the output of `program --version`."""
    try:
        done = subprocess.run(
            [program, "--version"], capture_output=True, text=True, timeout=20, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UserError(f"{program} --version failed: {error}") from None
    return (done.stdout + done.stderr).strip() or "unknown"


def _title(version: str) -> str:
    """Shorten a launcher's `--version` output to one line, such as `mpirun (Open MPI) 5.0.11`."""
    first, *others = version.splitlines()
    for line in others:
        if line.strip().startswith("Version:"):
            return f"{first.split()[0]} {line.split()[-1]}"
    return first


def _flavor(program: str, version: str) -> Flavor:
    if "Open MPI" in version or "OpenRTE" in version or "PRTE" in version:
        return OpenMPI()
    if "Intel" in version:
        return IntelMPI()
    if "HYDRA" in version or "MPICH" in version:
        return MPICH()
    raise UserError(
        f"{program} is not a supported MPI launcher (Open MPI, MPICH or Intel MPI). It identifies "
        f"itself as {version.splitlines()[0]!r}. Use --set launch.mpirun=PATH to select a "
        "different launcher."
    )


def _library(program: str, flavor: Flavor) -> str:
    """Return the path of the MPI library installed with `program`, or "" if none is found.

    If mpi4py loaded another MPI, each worker would see an MPI_COMM_WORLD of size 1.
    """
    # On Debian, mpirun is a symlink.
    prefix = Path(program).resolve().parent.parent
    multiarch = sysconfig.get_config_var("MULTIARCH") or ""
    for folder in (prefix / "lib" / multiarch, prefix / "lib64", prefix / "lib"):
        for name in flavor.libraries:
            if (folder / name).exists():
                return str(folder / name)
    return ""


def mpi4py_variables(library: str, environment: dict[str, str]) -> dict[str, str]:
    """Return the environment variables that make mpi4py load the MPI library `library`.

    mpi4py's MPICH extension is linked against libmpi.so.12, but Debian and Ubuntu name that library
    libmpich.so.12. The dynamic linker then needs a symlink with the expected name. We create it in
    the user's cache directory, which must also be visible to workers on remote hosts.

    Raises:
        UserError: the symlink cannot be created.
    """
    path = Path(library)
    if path.name != RENAMED_MPICH:
        return {"MPI4PY_LIBMPI": library}
    home = environment.get("HOME", "/")
    cache = Path(environment.get("XDG_CACHE_HOME") or Path(home, ".cache"))
    link = cache / "arignote" / path.parent.relative_to("/") / "libmpi.so.12"
    try:
        link.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            link.symlink_to(library)
    except OSError as error:
        raise UserError(
            f"could not create the symlink {link} ({error.strerror}), which mpi4py needs to load "
            f"{library}. Set XDG_CACHE_HOME to a writable directory."
        ) from None
    folders = [str(link.parent), environment.get("LD_LIBRARY_PATH", "")]
    return {"MPI4PY_LIBMPI": str(link), "LD_LIBRARY_PATH": os.pathsep.join(filter(None, folders))}
