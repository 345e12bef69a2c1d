"""Under trickle, no skipped step makes a script hang. It reads the variables of `test_drawn.py`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from torch_launch import run_workers

SCRIPT = str(Path(__file__).parents[2] / "support/worker_checks/drawn_skips.py")
SEED = os.environ.get("ARIGNOTE_HABIT_SEED", "0")
EXAMPLES = os.environ.get("ARIGNOTE_HABIT_EXAMPLES", "8")


@pytest.mark.parametrize(
    ("workers", "examples"),
    [(2, 0), *(pytest.param(*case, marks=pytest.mark.slow) for case in ((2, EXAMPLES), (3, 0)))],
)
def test_the_common_weights_stay_equal(cli, workers, examples):
    for ended in run_workers(cli, workers, SCRIPT, SEED, examples, ARIGNOTE_RULE="trickle"):
        for false_alarm in (
            "learning rate",
            "left its training loop",
            "skipped an",
            "overwrit",
            "never",
        ):
            assert false_alarm not in ended.stderr


@pytest.mark.slow
def test_over_mpi(mpi_cli):
    mpi_cli("run", "-n", "2", "--rule", "trickle", SCRIPT, SEED, "0")
