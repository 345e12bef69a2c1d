"""Under qsgd, unused and unfrozen parameters get the same updates as in a single process."""

from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

SCRIPT = Path(__file__).parent / "user_scripts" / "missed.py"


@pytest.mark.parametrize(
    ("bits", "cases"),
    [
        (32, "unused all_used split_backward unfrozen left_alone replaced_optimizer gan refused"),
        pytest.param(8, "unused unfrozen", marks=pytest.mark.slow),
    ],
)
def test_the_workers_train_like_one_process(cli, bits, cases):
    ended = run_on_hosts(cli, "ab", SCRIPT, *cases.split(), ARIGNOTE_RULE=f"qsgd:bits={bits}")
    assert [worker.stdout for worker in ended] == ["done\n"] * 2


def test_unfrozen_layers_are_compared_and_must_be_unfrozen_in_the_same_step(cli):
    cases = "unfrozen_layer_drifts", "unfrozen_in_different_steps"
    first, _ = run_on_hosts(cli, "ab", SCRIPT, *cases, ARIGNOTE_RULE="qsgd:bits=32", code=[2, 0])
    assert "have diverged between the workers (in body.bias" in first.stderr
    assert "in backward pass 5, only some workers train these layers" in first.stderr
