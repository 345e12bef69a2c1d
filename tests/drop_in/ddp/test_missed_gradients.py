"""Under qsgd, unused and unfrozen parameters get the same updates as in a single process."""

from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

SCRIPT = Path(__file__).parent / "user_scripts" / "missed.py"


@pytest.mark.parametrize(
    ("bits", "cases"),
    [
        (32, "unused split_backward unfrozen left_alone refused"),
        pytest.param(8, "unused unfrozen", marks=pytest.mark.slow),
    ],
)
def test_the_workers_train_like_one_process(cli, bits, cases):
    ended = run_on_hosts(cli, "ab", SCRIPT, *cases.split(), ARIGNOTE_RULE=f"qsgd:bits={bits}")
    assert [worker.stdout for worker in ended] == ["done\n"] * 2
