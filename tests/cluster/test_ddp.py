"""DDP and Accelerate over the backend, in a Slurm job that srun starts."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

PROGRAM = str(Path(__file__).parents[1] / "support/worker_checks/frameworks.py")


def test_the_weights_of_one_process(user: Any) -> None:
    user.run(
        *("salloc", "-N", "2", "-n", "3", "srun", "--mpi=pmix"),
        *(sys.executable, PROGRAM, ".", "ddp", "accelerate"),
    )
