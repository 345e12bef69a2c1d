"""FSDP scripts under a rule. The programs have the assertions.

ARIGNOTE_HABIT_EXAMPLES sets the number of drawn scripts, and ARIGNOTE_HABIT_SEED their seed.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pretended_hosts
import pytest
from pretended_hosts import fork_on_hosts, run_on_hosts
from torch_launch import run_launcher

CASES = Path(__file__).parents[2] / "support/worker_checks/fsdp/cases.py"
BY_HAND = CASES.with_name("by_hand.py")
EXCHANGES = CASES.with_name("exchanges.py")
EXAMPLES = os.environ.get("ARIGNOTE_HABIT_EXAMPLES", "5")
SEED = os.environ.get("ARIGNOTE_HABIT_SEED", "0")


def test_the_start_and_one_drawn_script(cli):
    command = sys.executable, pretended_hosts.__file__, "aabb", CASES, "start", "drawn"
    run_launcher(cli, *command, ARIGNOTE_RULE="bsp")


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        "summed own_hook step_in_backward late_all_reduce unfrozen teacher",
        "ignored finalized_by_hand own_mesh checkpoints reloaded masters skipped",
        "scattered_in_every_step one_amount scaled scattered_update compiled refused",
    ],
)
def test_single_habits(cli, names):
    fork_on_hosts(cli, "aabb", CASES, *names.split(), ARIGNOTE_RULE="bsp")


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        "use_by_others first_use wrapped_shards few_rows wrong_checkpoints other_meshes",
        "one_dimension kept_mesh operations_stay_on_host compiled_on_kept_mesh",
        "compiled_use",
        "spmd",
        "annotated",
        "generation",
        "late_adapters",
    ],
)
def test_shards_and_meshes_by_hand(cli, names):
    said = fork_on_hosts(cli, "aabb", BY_HAND, *names.split(), ARIGNOTE_RULE="bsp")[0]
    assert "DistributedDataParallel" not in said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "names"),
    [
        ("aabb", "reduce_dtypes named_exchange pass_for_each_unit accumulated_in_float32"),
        ("aabb", "cheap_watch no_overlap room_for_nccl other_units_on_each_host"),
        ("aabb", "drift_of_last_worker"),
        ("ab", "stochastic_rounding"),
        ("abc", "reduce_dtypes pass_for_each_unit"),
    ],
)
def test_what_bsp_sends(cli, hosts, names):
    run_on_hosts(cli, hosts, EXCHANGES, *names.split(), ARIGNOTE_RULE="bsp")


@pytest.mark.slow
def test_a_steady_step_is_cheap(cli):
    names = "no_call_for_each_tensor weights_are_read_before_backward views_follow_their_shards"
    fork_on_hosts(cli, "aabb", CASES.with_name("steady.py"), *names.split(), ARIGNOTE_RULE="bsp")


@pytest.mark.slow
def test_other_rules_and_two_models(cli):
    names = "two_models", "other_rules"
    run_on_hosts(cli, "aabb", CASES, *names, ARIGNOTE_RULE="bsp")


@pytest.mark.slow
def test_a_host_that_leaves_its_loop_is_named(cli):
    command = sys.executable, pretended_hosts.__file__, "aabb", CASES, "early_stop"
    assert (
        "has left its training loop"
        in run_launcher(cli, *command, code=1, ARIGNOTE_RULE="bsp").stderr
    )


@pytest.mark.slow
def test_three_hosts_whose_ranks_alternate(cli):
    names = "start", "one_amount", "summed", "checkpoints", "skipped"
    fork_on_hosts(cli, "abcabc", CASES, *names, ARIGNOTE_RULE="bsp")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "names"),
    [
        # Four workers need too long for all checks in one command.
        *(("aabb", name) for name in ("bsp", "equal", "disjoint", "periodic")),
        ("ab", "bsp equal disjoint ddp"),
    ],
)
def test_drawn_scripts(cli, hosts, names):
    arguments = SEED, EXAMPLES, *names.split()
    run_on_hosts(cli, hosts, CASES.with_name("drawn.py"), *arguments, ARIGNOTE_RULE="bsp")


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["aabb", "ab"])
def test_drawn_scripts_that_handle_shards_by_hand(cli, hosts):
    arguments = SEED, EXAMPLES, "by_hand"
    run_on_hosts(cli, hosts, CASES.with_name("drawn.py"), *arguments, ARIGNOTE_RULE="bsp")


@pytest.mark.slow
def test_unequal_hosts_are_refused_once_the_sharded_model_is_to_be_trained(cli):
    for ended in run_on_hosts(cli, "aab", CASES, "unequal_hosts", code=2, ARIGNOTE_RULE="bsp"):
        assert "the student is trained" in ended.stdout
        assert "numbers of workers (2, 1). Start the same" in ended.stderr.splitlines()[-1]
        assert "Traceback" not in ended.stderr


@pytest.mark.slow
def test_one_host_is_plain_fsdp(cli):
    cli("run", "-n", "2", "--rule", "trickle", "--out", "run", str(CASES), "one_host")
