"""Launcher support for Slurm's srun, including the choice of PMI plugin for MPI startup."""

from __future__ import annotations

import re
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence

from arignote.base.errors import UserError
from arignote.base.orphans import die_with_parent
from arignote.launch.flavors.base import Death, Flavor, Job, search
from arignote.launch.flavors.openmpi import parameters
from arignote.launch_common.slots import fill
from arignote.launch_common.slurm_gpus import binding_variables

_USE_MPIRUN = "Add --set launch.launcher=mpirun to launch with mpirun instead"
_SECONDS = 20
_STEP_SECONDS = 60
_OUTLIVE_TASKS = ("--kill-on-bad-exit=0", "--wait=0")
"""Without these options, a site's KillOnBadExit or WaitTime ends a step when one task exits."""
_FAILED = re.compile(r"srun: error: (\S+: tasks? [\d,-]+: |Node failure)")
_SIGNALS = {
    **dict.fromkeys(("Killed", "Out Of Memory"), signal.SIGKILL),
    "Segmentation fault": signal.SIGSEGV,
    "Aborted": signal.SIGABRT,
    "Bus error": signal.SIGBUS,
    "Illegal instruction": signal.SIGILL,
    "Floating point exception": signal.SIGFPE,
}
"""The signal that corresponds to each of srun's messages about a crashed or killed task."""
_NOISE = (
    "srun: error:",
    "srun: Job step",
    "srun: forcing job termination",
    "srun: got SIGCONT",
    "srun: launch/slurm:",
    "srun: cluster configuration lacks support for cpu binding",
    # Harmless: the job's --ntasks-per-node is ignored in a step that lists each task's host.
    "srun: Warning: can't honor --ntasks-per-node",
    "srun: warning: can't honor --ntasks-per-node",
    "slurmstepd",
)


class Slurm(Flavor):
    """Launches workers with Slurm's `srun`, using one of the cluster's PMI plugins.

    Args:
        pmi: the `--mpi` plugin that mpi4py's MPI library supports, or `none` for a single worker.
    """

    forwards_all = True

    def __init__(self, pmi: str) -> None:
        self.pmi = pmi

    def argv(self, job: Job) -> list[str]:
        """Return the srun command line for `job`. srun forwards the whole environment itself."""
        place = job.placement
        argv = [job.program, f"--ntasks={place.processes}", f"--cpus-per-task={place.threads}"]
        # Export everything: `sbatch --export=NONE` is meant for the user's shell, not our settings.
        more = parameters(job, by_mpirun=False).items()
        export = ",".join(["ALL", *(f"OMPI_MCA_{name}={value}" for name, value in more)])
        # If a task fails, Slurm would signal the others and wait for half a minute. The supervisor
        # detects the failure with `has_failed` and stops them itself.
        argv += [f"--mpi={self.pmi}", *_OUTLIVE_TASKS, f"--export={export}"]
        if "SLURM_STEP_ID" in job.launcher_environment:
            # This launcher runs in a step (`srun --pty bash`) that has all cores.
            argv.append("--overlap")
        # Each worker chooses its own GPU, and NCCL and ipc must see the other local workers' GPUs.
        # On Slurm 22.05, --gpu-bind=none would also show them the GPUs of other jobs.
        unset = binding_variables(job.launcher_environment)
        if unset:
            argv = ["env", *(word for name in unset for word in ("-u", name)), *argv]
        if place.gpus and (unset or "SLURM_GPUS" in job.launcher_environment):
            # The job's GPU request may not match the tasks and nodes of this step.
            argv.append(f"--gpus={sum(place.gpus)}")
        if job.bind and place.fits:
            argv.append("--cpu-bind=cores")
        else:
            argv += ["--cpu-bind=none", "--overcommit"]
        return [*argv, *self._where(job), *job.extra, *job.command]

    def _where(self, job: Job) -> list[str]:
        """Return the srun options that place the requested number of workers on each host."""
        hosts = job.placement.hosts
        if not hosts:
            return []
        used = fill(hosts, job.placement.processes)
        if len(used) == len(hosts) and len({host.slots for host in used}) == 1:
            nodes = ",".join(host.name for host in hosts)
            # Without --nodes, srun would use the job's other nodes too.
            each = f"--ntasks-per-node={used[0].slots}"
            return [f"--nodes={len(hosts)}", f"--nodelist={nodes}", each]
        every = ",".join(host.name for host in used for _ in range(host.slots))
        return ["--distribution=arbitrary", f"--nodelist={every}"]

    def starts_noise(self, line: str) -> bool:
        """Return whether the line is an error or status message from srun or slurmstepd."""
        return line.startswith(_NOISE)

    def has_failed(self, noise: Sequence[str]) -> bool:
        """Return whether srun reported a failed task or node."""
        return any(map(_FAILED.match, noise))

    def death(self, noise: str) -> Death | None:
        """Parse the failed node or first killed task, as in `srun: error: n1: task 1: Killed`."""
        if match := search(noise, r"srun: error: Node failure on (\S+)"):
            return Death(None, host=match[1])
        match = search(noise, rf"srun: error: \S+: tasks? (\d+)[\d,-]*: ({'|'.join(_SIGNALS)})")
        return Death(_SIGNALS[match[2]], rank=int(match[1])) if match else None


def wanted_pmi(version: str, environment: Mapping[str, str]) -> str:
    """Return the `srun --mpi` plugin that an MPI needs, given its `mpirun --version` output.

    Raises:
        UserError: Intel MPI has not been told where Slurm's PMI library is.
    """
    if "Open MPI" in version:
        return "pmix"
    if "Intel" in version:
        if not (library := environment.get("I_MPI_PMI_LIBRARY")):
            raise UserError(
                "Intel MPI cannot run under srun unless I_MPI_PMI_LIBRARY is set to the path of "
                f"Slurm's libpmi2.so. {_USE_MPIRUN}, or set that environment variable."
            )
        return "pmix" if "pmix" in library.rpartition("/")[2] else "pmi2"
    # Inside a step, srun itself has set this variable to the site's default.
    chosen = environment.get("SLURM_MPI_TYPE", "none")
    if chosen != "none" and "SLURM_STEP_ID" not in environment:
        return chosen
    # Cray's MPICH has no Hydra, so Hydra implies a different MPI even if Cray's module is loaded.
    is_cray = "CRAY_MPICH_DIR" in environment and "HYDRA" not in version
    return "cray_shasta" if is_cray else "pmi2"


def usable_pmi(srun: str, wanted: str) -> str:
    """Return the name of an `srun --mpi` plugin that matches `wanted` and that Slurm can load.

    Args:
        wanted: see `wanted_pmi`.

    Raises:
        UserError: there is no matching plugin, or it cannot be loaded.
    """
    names = re.findall(r"\b(?:pmi|cray)[a-z0-9_]*", _srun(srun, "--mpi=list"))
    fits = [name for name in names if re.fullmatch(rf"{re.escape(wanted)}(_v\d+)?", name)]
    if not fits:
        has = ", ".join(sorted(set(names))) or "none"
        raise UserError(
            f"this MPI requires the Slurm plugin {wanted}, which is not available (`srun "
            f"--mpi=list` shows: {has}). {_USE_MPIRUN}, or use an MPI that supports one of the "
            "available plugins."
        )
    name = wanted if wanted in fits else max(fits)
    # A listed plugin may still fail to load a library. --test-only checks without starting a task.
    said = _srun(srun, f"--mpi={name}", "--test-only", "--ntasks=1", "true")
    if "Invalid MPI type" in said:
        why = next((line for line in said.splitlines() if "load" in line), said)
        why = why.rpartition(": ")[2]
        raise UserError(
            f"Slurm cannot load the plugin {name}, which this MPI requires ({why}). {_USE_MPIRUN}, "
            "or ask your administrator to install the missing library."
        )
    return name


def start_beside(
    command: list[str], environment: Mapping[str, str], ready: str
) -> subprocess.Popen[str]:
    """Run `command` in a second Slurm job step that takes no resources from the workers.

    Returns the srun process once a task on each node has printed `ready`. srun forwards its stdin
    to all tasks.

    Raises:
        UserError: Slurm is too old, or the job step did not start.
    """
    version = re.search(r"\d+\.\d+", _srun("srun", "--version"))
    if version is None or float(version[0]) < 22.05:
        raise UserError(
            "in Slurm versions before 22.05, a second job step would take GPUs away from the "
            "workers"
        )
    # With the job's task layout and no binding, this step can use all the job's cores and GPUs.
    options = ["--overlap", "--mem=0", "--cpu-bind=none", "--gpu-bind=none", "--mpi=none"]
    srun = subprocess.Popen(
        ["srun", *options, *_OUTLIVE_TASKS, "--export=ALL", *command],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        preexec_fn=lambda: die_with_parent(signal.SIGTERM),
    )
    assert srun.stdout is not None
    deadline = threading.Timer(_STEP_SECONDS, srun.terminate)
    deadline.start()
    missing, line = int(environment["SLURM_NNODES"]), "no answer"
    for line in srun.stdout:
        missing -= ready in line
        if not missing or _FAILED.match(line):
            break
    deadline.cancel()
    deadline.join()
    if missing:
        with srun:
            srun.terminate()
        raise UserError(line.strip())
    return srun


def _srun(srun: str, *arguments: str) -> str:
    """Run srun with `arguments` and return its combined stdout and stderr."""
    try:
        done = subprocess.run(
            [srun, *arguments],
            capture_output=True,
            text=True,
            timeout=_SECONDS,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UserError(f"`srun {arguments[0]}` failed ({error}). {_USE_MPIRUN}.") from None
    return done.stdout + done.stderr
