"""The Trainer, Accelerate and Lightning under `trickle`, with other data on each worker."""

from __future__ import annotations

import pytest
import supplied_timings
import torch
from drop_in_runs import DRIVER, names
from torch_launch import TORCHRUN, free_port, run_launcher

JOBS = ("trainer-disjoint", "accelerate-disjoint", "lightning-disjoint")
TRICKLE = "trickle:one_in=7,delay=2"
NO_EXCHANGE = "local-sgd:period=1000"


@pytest.mark.cold
def test_each_worker_learns_the_features_of_the_other(cli):
    """It starts as users' jobs do. The control shows that a worker cannot learn them alone."""
    jobs = [*names([TRICKLE], JOBS), f"{NO_EXCHANGE}/accelerate-disjoint"]
    options = "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    variables = {"ARIGNOTE_RULE": TRICKLE, "PYTHONPATH": supplied_timings.FOLDER}
    ended = run_launcher(cli, *TORCHRUN, *options, DRIVER, *jobs, **variables)
    assert ended.stderr.count(f"(as configured) [{TRICKLE}") == len(JOBS)
    for job in jobs:
        for rank in range(2):
            unexplained = torch.load(cli.folder / job / f"unexplained-{rank}.pt")
            assert unexplained < 0.05 if job.startswith(TRICKLE) else unexplained > 0.3, job
