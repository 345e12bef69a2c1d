"""The short run of a framework in `make test`; tests/ddp/test_frameworks.py has all three."""

import torch
from torch_launch import TORCHRUN, free_port, run_launcher
from unchanged_runs import DRIVER, names

TRICKLE = "trickle:one_in=7,delay=2"


def test_each_worker_learns_from_the_other(cli):
    (job,) = names([TRICKLE], ["accelerate-disjoint"])
    options = "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    ended = run_launcher(cli, *TORCHRUN, *options, DRIVER, job, ARIGNOTE_RULE=TRICKLE)
    assert f"{TRICKLE} (as set)" in ended.stderr
    for rank in range(2):
        assert torch.load(cli.folder / job / f"unexplained-{rank}.pt") < 0.05
