"""The Hugging Face Trainer learns from the other worker's data, and reports the true loss."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from torch_launch import run_workers

SCRIPT = Path(__file__).parent / "user_scripts/two_languages.py"
TRICKLE = "trickle:one_in=7,delay=2"
NO_EXCHANGE = "local-sgd:period=1000"
"""The training ends before its first round."""


@pytest.mark.slow
@pytest.mark.parametrize("shares", ["", "2,1"])
def test_with_disjoint_data_only_the_exchange_teaches_the_other_tokens(cli, shares):
    run_workers(cli, 2, SCRIPT, TRICKLE, NO_EXCHANGE, ARIGNOTE_RULE=TRICKLE, ARIGNOTE_SHARES=shares)
    for rank in range(2):
        ours, alone = (
            json.loads((cli.folder / f"{rule}-{rank}.json").read_text())
            for rule in (TRICKLE, NO_EXCHANGE)
        )
        assert max(ours["losses"]) < 0.2
        assert alone["losses"][rank] < 0.2
        # Guessing among the other worker's eight tokens would have a loss of 2.08.
        assert alone["losses"][1 - rank] > 2
        assert ours["train_loss"] == pytest.approx(ours["first"], rel=0.02)
