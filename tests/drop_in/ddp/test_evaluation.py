"""Under trickle, all workers have the same weights whenever all of them evaluate."""

from pathlib import Path

import pytest
import torch
from pretended_hosts import fork_on_hosts

from arignote.base.internals.autograd import nodes_of_outputs
from arignote.drop_in.evaluation.triggers import Frequency

PROGRAM = Path(__file__).parents[2] / "support/worker_checks/evaluating.py"
FIXED = "trickle:one_in=15,delay=2"
OF_ALL_FRAMEWORKS = (
    *("triggers", "other_modules_and_habits", "evaluates_soon_after_a_load"),
    *("only_the_first_host_evaluates", "uneven_validation_sets", "drops_a_forward_pass"),
)
OF_DDP = (
    *("accumulates", "loses_no_update", "keeps_extra_bits", "updates_master_weights"),
    *("leaves_loaded_weights", "broadcasts_buffers", "one_worker_cannot_average"),
    *("leaves_an_average_after_small_edits", "keeps_an_edit_of_a_restored_backup"),
)
slow = pytest.mark.slow


def run(cli, hosts, rule, *words):
    said = "".join(fork_on_hosts(cli, hosts, PROGRAM, *words, ARIGNOTE_RULE=rule))
    for false_alarm in "overwrit", "undone", "only some workers loaded", "manually", "skipped an":
        assert false_alarm not in said
    return said


def test_ddp(cli):
    cases = *OF_ALL_FRAMEWORKS, *OF_DDP, "others_wait_for_a_file", "the_last_worker_ends"
    said = run(cli, "ab", FIXED, "ddp", *cases)
    assert said.count("worker 0 waited 0.1 s for worker 1 to start evaluating too") == 1


@slow
def test_a_worker_that_has_destroyed_its_group_is_not_awaited(cli):
    assert "waited" not in run(cli, "ab", FIXED, "ddp", "the_others_destroy_their_group")


@slow
def test_the_timeout_does_not_run_while_a_worker_still_trains(cli):
    run(cli, "ab", FIXED, "ddp", "a_slower_worker_is_awaited")


@slow
def test_several_workers_on_a_host(cli):
    run(cli, "aabb", f"bsp/{FIXED}", "ddp", *OF_ALL_FRAMEWORKS, *OF_DDP)


@slow
@pytest.mark.parametrize(
    ("hosts", "rule"),
    [("abcd", "trickle:one_in=15,delay=4,slices=on"), ("aabc", "bsp/trickle:slices=on")],
)
def test_slices(cli, hosts, rule):
    cases = ["loses_no_update", "uneven_validation_sets", "only_the_first_host_evaluates"]
    cases += ["loses_no_update_with_a_backup"]
    if hosts == "abcd":
        cases += ["loses_no_update_with_shares", "others_wait_for_a_file"]
    run(cli, hosts, rule, "ddp", *cases)


@slow
@pytest.mark.parametrize(("hosts", "rule"), [("ab", FIXED), ("aabb", "trickle")])
def test_fsdp(cli, hosts, rule):
    cases = *OF_ALL_FRAMEWORKS, "loses_no_update_with_a_backup", "frozen_weights_diverge"
    said = run(cli, hosts, rule, "fsdp", *cases)
    assert said.count("the frozen weights of FSDP(Sequential) differ") == 1 and "0.bias" in said


@slow
def test_over_mpi(mpi_cli):
    cases = "triggers", "loses_no_update", "only_the_first_host_evaluates", "the_last_worker_ends"
    mpi_cli("run", "-n", "2", "--rule", "trickle", PROGRAM, "ddp", *cases)


@pytest.mark.parametrize(("period", "is_habit"), [(1, True), (3, True), (4, False), (50, False)])
def test_a_trigger_in_more_than_a_quarter_of_the_steps_is_a_habit(period, is_habit):
    frequency = Frequency()
    found = [frequency.is_habit(step) for step in range(1, 300, period) for _ in range(3)]
    assert not found[0] and set(found[-12:]) == {is_habit}
    assert not frequency.is_habit(400)


def test_outputs_may_raise_a_key_error_for_unknown_attributes():
    class AttrDict(dict):
        __getattr__ = dict.__getitem__

    class Record:
        __getattr__ = {}.__getitem__

    loss = torch.ones(1, requires_grad=True).sum()
    assert nodes_of_outputs(AttrDict(loss=loss, more=Record())) == [loss.grad_fn]
