"""A DDP script under ARIGNOTE_RULE computes what it did in 0.3.0, also from its old checkpoint."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch_launch import run_workers

FOLDER = Path(__file__).parents[1] / "formats/ddp_script"
SAME_WEIGHTS = ("bsp", "local-sgd:period=4", "diloco:period=4")
TRICKLE = "trickle:one_in=7,delay=2"
"""Its formula may be corrected, so only the loss is compared."""


def test_a_ddp_script_trains_and_resumes_as_in_the_release(cli):
    rules = (*SAME_WEIGHTS, TRICKLE)
    first, _ = run_workers(cli, 2, FOLDER / "train.py", *rules, ARIGNOTE_RULE="bsp")
    assert first.stderr.count("to synchronize DDP") == 2 * len(rules)
    now = torch.load(cli.folder / "computed.pt", weights_only=True)
    then = torch.load(FOLDER / "released.pt", weights_only=True)
    for run in ("whole", "resumed"):
        ours, theirs = (
            {rule: results[rule][run]["weights"] for rule in SAME_WEIGHTS}
            for results in (now, then)
        )
        torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-5)
        assert now[TRICKLE][run]["loss"] == pytest.approx(then[TRICKLE][run]["loss"], rel=0.25)
