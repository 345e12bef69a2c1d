"""Short runs for `make test`, of the main uses whose other tests take too long for it."""

import sys
from pathlib import Path

import pretended_hosts
import torch
from drop_in_runs import DRIVER, names
from torch_launch import TORCHRUN, free_port, run_launcher

FSDP_CASES = Path(__file__).parents[1] / "support/worker_checks/fsdp/cases.py"
TRICKLE = "trickle:one_in=7,delay=2"


def test_an_fsdp_script_has_the_weights_of_plain_fsdp(cli):
    command = sys.executable, pretended_hosts.__file__, "aabb", FSDP_CASES, "summed"
    run_launcher(cli, *command, ARIGNOTE_RULE="bsp")


def test_under_accelerate_each_worker_learns_from_the_other(cli):
    (job,) = names([TRICKLE], ["accelerate-disjoint"])
    options = "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    ended = run_launcher(cli, *TORCHRUN, *options, DRIVER, job, ARIGNOTE_RULE=TRICKLE)
    assert f"(as configured) [{TRICKLE}" in ended.stderr
    for rank in range(2):
        assert torch.load(cli.folder / job / f"unexplained-{rank}.pt") < 0.05
