"""The optimizers that a DDP script has beside the one that trains."""

from pathlib import Path

from torch_launch import run_workers


def test_wrappers_and_followers_of_adamw_do_not_change_the_rule(cli):
    script = Path(__file__).parent / "user_scripts/beside_adamw.py"
    first, _ = run_workers(cli, 2, script, ARIGNOTE_RULE="bsp")
    assert first.stderr.count("does not recognize the optimizer Average,") == 1
