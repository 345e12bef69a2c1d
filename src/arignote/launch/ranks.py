"""Set RANK, WORLD_SIZE and related variables under MPI or Slurm, then exec the worker's command.

    python ranks.py ADDRESS PORT WORKERS COMMAND...

MPI launchers start the same command for all workers, and each launcher reports the rank in
different environment variables. This module runs before every script, so it keeps its imports
minimal.
"""

import os
import sys

# Open MPI, MPICH and Intel MPI, Slurm. With Slurm's PMI-2 plug-in, the second may be set as well.
_RANK = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")
_LOCAL_RANK = ("OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "SLURM_LOCALID")
_LOCAL_SIZE = ("OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS")


def first(names: tuple[str, ...], environment: dict[str, str]) -> str | None:
    """Return the value of the first environment variable in `names` that is set."""
    return next((environment[name] for name in names if name in environment), None)


def tasks_here(text: str, node: int) -> str:
    """Return the number of tasks on a node, given Slurm's compressed list of task counts.

    >>> tasks_here("2(x3),1", 3)
    '1'
    """
    for part in text.split(","):
        count, _, times = part.rstrip(")").partition("(x")
        node -= int(times or 1)
        if node < 0:
            return count
    raise ValueError(f"the Slurm task list {text} has too few nodes")


def variables(address: str, port: str, workers: str, environment: dict[str, str]) -> dict[str, str]:
    """Return this worker's `env://` variables, keeping a user-set MASTER_ADDR and MASTER_PORT."""
    local = first(_LOCAL_SIZE, environment)
    if local is None and "SLURM_STEP_TASKS_PER_NODE" in environment:
        node = int(environment.get("SLURM_NODEID", "0"))
        local = tasks_here(environment["SLURM_STEP_TASKS_PER_NODE"], node)
    return {
        "RANK": first(_RANK, environment) or "0",
        "WORLD_SIZE": workers,
        "LOCAL_RANK": first(_LOCAL_RANK, environment) or "0",
        "LOCAL_WORLD_SIZE": local or "1",
        "MASTER_ADDR": environment.get("MASTER_ADDR", address),
        "MASTER_PORT": environment.get("MASTER_PORT", port),
    }


if __name__ == "__main__":
    command = sys.argv[4:]
    address, port, workers = sys.argv[1:4]
    os.environ.update(variables(address, port, workers, dict(os.environ)))
    place = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
    os.environ["ARIGNOTE_MASTER"] = " ".join(os.environ[name] for name in place)
    # This lets the script's child processes detect that they are not the worker
    # (session/children.py).
    os.environ["ARIGNOTE_STARTED"] = str(os.getpid())
    if "ARIGNOTE_RELAY" in os.environ:
        # This is what `control.mark` does with STARTED.
        os.write(2, f"arignote-mark: started-{os.environ['RANK']}\n".encode())
    os.execvp(command[0], command)
