"""Backward passes that a script runs within its own."""

import re
from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts
from torch_launch import run_workers

SCRIPT = Path(__file__).parent / "user_scripts/cached_gradients.py"


def test_gradient_caching_may_synchronize_only_its_last_piece(cli):
    first, _ = run_workers(cli, 2, SCRIPT, ARIGNOTE_RULE="bsp")
    assert "no effect" not in first.stderr


@pytest.mark.slow
def test_the_same_with_factors_between_hosts(cli):
    first, _ = run_on_hosts(
        cli, "ab", SCRIPT, ARIGNOTE_RULE="bsp:factors=on", ARIGNOTE_LINK_MBIT="10"
    )
    assert re.search("[1-9] layers? (is|are) sent as sufficient factors", first.stderr), (
        first.stderr
    )


@pytest.mark.slow
def test_the_same_with_attach(cli):
    run_workers(cli, 2, SCRIPT, "attach")
