"""Find out how many GPUs each node of a Slurm job has, and whether Slurm binds tasks to them.

The fork server's stubs import this file, so it only imports what starts quickly.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from functools import cache

_PER_TASK = ("SLURM_GPUS_PER_TASK", "SLURM_NTASKS_PER_GPU", "SLURM_NTASKS_PER_TRES")
"""The variables through which srun inherits a job's `--gpus-per-task` or `--ntasks-per-gpu`."""
_LISTS = ("SLURM_TRES_PER_TASK", "SLURM_TRES_BIND", "SLURM_GPU_BIND")
"""The variables that hold the same request, and its GPU binding, in other formats."""
_SECONDS = 20


def gpus_of_nodes(environment: Mapping[str, str]) -> dict[str, int]:
    """Return the job's number of GPUs per node, keyed by node lists such as `n[1-4]`."""
    # No variable counts the GPUs of other nodes, and under salloc none reflects --gres at all.
    is_on_cluster = "SLURM_CLUSTER_NAME" in environment
    found = _ask_slurm(environment["SLURM_JOB_ID"]) if is_on_cluster else {}
    if found:
        return found
    # scontrol may be missing in a container, so assume that all nodes are like this one.
    text = environment.get("SLURM_GPUS_ON_NODE") or environment.get("SLURM_GPUS_PER_NODE", "")
    count = text.rpartition(":")[2]
    return {environment["SLURM_JOB_NODELIST"]: int(count)} if count.isdecimal() else {}


@cache
def _ask_slurm(job: str) -> dict[str, int]:
    command = ["scontrol", "--details", "--oneliner", "show", "job", job]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_SECONDS, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return {}
    return parse_job(done.stdout, job)


def parse_job(text: str, job: str) -> dict[str, int]:
    """Return the GPUs per node in the output of `scontrol --details --oneliner show job`.

    >>> parse_job("JobId=7 Nodes=n[1-2] CPU_IDs=0-3 Mem=0 GRES=gpu:a100:3(IDX:0-1,3)", "7")
    {'n[1-2]': 3}
    """
    # For the ID of a job array, scontrol also lists the array's other jobs.
    own = next((line for line in text.splitlines() if line.startswith(f"JobId={job} ")), "")
    found = {}
    for nodes, resources in re.findall(r" Nodes=(\S+) CPU_IDs=\S* Mem=\S* GRES\w*=(\S*)", own):
        indexes = ",".join(re.findall(r"(?:^|,)gpu(?::[^(,]*)?\(IDX:([\d,-]+)\)", resources))
        ranges = re.findall(r"(\d+)(?:-(\d+))?", indexes)
        found[nodes] = sum(int(last or first) - int(first) + 1 for first, last in ranges)
    return found


def has_own_gpus(environment: Mapping[str, str]) -> bool:
    """Return whether Slurm binds this task to GPUs."""
    binding = _binding(environment)
    return not binding.endswith("none") if binding else _asks_per_task(environment)


def binding_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the environment variables that would make srun bind tasks to GPUs implicitly.

    `--gpus-per-task` and `--ntasks-per-gpu` imply such a binding.
    """
    binding = _binding(environment)
    # From Slurm 23.11 on, the implied binding is exported too, but only in its general form.
    is_implied = "SLURM_GPU_BIND" not in environment and re.search("gpu:(per_task|single)", binding)
    is_users = binding and not is_implied and not binding.endswith("none")
    if is_users or not _asks_per_task(environment):
        return []
    return [name for name in (*_PER_TASK, *_LISTS) if name in environment]


def for_daemons(environment: Mapping[str, str], gpus: Sequence[int]) -> dict[str, str]:
    """Return an environment for mpirun in which its daemons get all of their node's GPUs.

    With a per-task GPU binding, each daemon would otherwise get the GPUs of only one task.

    Args:
        gpus: the GPU count of each node in use. srun accepts only one count for all nodes.
    """
    unset = binding_variables(environment)
    if not unset or len(set(gpus)) != 1:
        return dict(environment)
    unset.append("SLURM_GPUS")
    kept = {name: value for name, value in environment.items() if name not in unset}
    return kept | {"SLURM_GPUS_PER_NODE": str(gpus[0])}


def _binding(environment: Mapping[str, str]) -> str:
    """Return the GPU binding set in Slurm's environment variables, or an empty string."""
    # On Slurm 22.05, tasks only get SLURMD_TRES_BIND.
    general = environment.get("SLURM_TRES_BIND") or environment.get("SLURMD_TRES_BIND", "")
    of_gpus = [part for part in general.split("+") if "gpu" in part]
    return of_gpus[0] if of_gpus else environment.get("SLURM_GPU_BIND", "")


def _asks_per_task(environment: Mapping[str, str]) -> bool:
    is_named = any(name in environment for name in _PER_TASK)
    return is_named or "gpu" in environment.get("SLURM_TRES_PER_TASK", "")
