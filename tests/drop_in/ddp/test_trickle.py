"""The main use: `ARIGNOTE_RULE=trickle torchrun` with a script that is written for DDP."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from drop_in_runs import DRIVER
from torch_launch import TORCHRUN, free_port, run_launcher, run_workers

LOOP = Path(__file__).parents[2] / "support/worker_checks/ddp_or_attach.py"
FIXED = "trickle:one_in=7,delay=2"


def torchrun(cli, *arguments, **variables):
    address = "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    return run_launcher(cli, *TORCHRUN, "--nproc-per-node=2", *address, *arguments, **variables)


def results(cli, name):
    return [torch.load(cli.folder / f"{name}-{rank}.pt") for rank in range(2)]


def test_a_script_under_torchrun_has_the_bits_of_attach(cli):
    """Plain `trickle` announces its choice, and fixed options repeat the bits of that run."""
    behind_ddp = {}
    for rule in (FIXED, "trickle"):
        ended = torchrun(cli, LOOP, ARIGNOTE_RULE=rule)
        (chosen,) = set(re.findall(r" \[(trickle:one_in=\d+,delay=\d+)", ended.stderr))
        assert rule in ("trickle", chosen)
        behind_ddp[rule] = chosen, results(cli, "ddp")
    run_workers(cli, 2, LOOP, *{chosen for chosen, _ in behind_ddp.values()})
    for chosen, ours in behind_ddp.values():
        torch.testing.assert_close(ours, results(cli, chosen), rtol=0, atol=0)
        # Half of the features explain about half of the targets.
        assert max(result["unexplained"] for result in ours) < 0.15


@pytest.mark.slow
@pytest.mark.parametrize(
    "jobs",
    [
        ("lightning-bf16", "lightning-fp16"),
        ("accelerate-bf16", "accelerate-fp16"),
        ("trainer-bf16", "trainer-fp16"),
        ("compiled-step",),
    ],
    ids=lambda jobs: jobs[0].removesuffix("-bf16"),
)
def test_with_equal_data_frameworks_compute_what_they_do_under_ddp(cli, jobs):
    """The scripts clip, and note the norms of the gradients that the framework shows them."""
    ended = torchrun(cli, DRIVER, *(f"{FIXED}/{job}" for job in jobs), ARIGNOTE_RULE="bsp")
    assert ended.stderr.count(f"(as configured) [{FIXED}") == len(jobs)
    torchrun(cli, DRIVER, *(f"bsp/{job}" for job in jobs), ACCELERATE_USE_CPU="true")
    for job in jobs:
        for rank in range(2):
            ours, theirs = (
                torch.load(cli.folder / rule / job / f"result-{rank}.pt") for rule in (FIXED, "bsp")
            )
            distance = (ours["change"] - theirs["change"]).norm() / theirs["change"].norm()
            assert distance < 0.003, job
            finite = theirs["norms"].isfinite()
            assert finite.all() != job.endswith("fp16"), "only the GradScaler's steps overflow"
            assert (theirs["norms"][finite] > 0.5).any(), "nothing was clipped"
            assert torch.equal(ours["norms"].isfinite(), finite), job
            torch.testing.assert_close(
                ours["norms"][finite], theirs["norms"][finite], rtol=0.03, atol=0
            )
