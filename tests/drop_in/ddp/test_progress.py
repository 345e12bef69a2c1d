"""Workers whose scripts decide differently go on, or stop with a line that names the cause."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from torch_launch import run_workers, started_workers

SCRIPT = str(Path(__file__).parent / "user_scripts/apart.py")
GO_ON = (
    "skipped_steps",
    "a_skipped_step_is_one_without_an_update",
    "skipped_steps_with_every_rule",
    "periods_count_steps_and_not_passes",
    "copies_of_the_wrapper",
    "a_skip_by_one_after_a_skip_by_all",
    "a_skip_before_synchronized_batch_norm",
    "two_modules_do_not_wait_for_each_other",
    "one_optimizer_for_several_modules",
    "a_skip_with_one_optimizer_for_several_modules",
    "a_skip_before_a_validation_in_inference_mode",
    "the_start_sends_only_buffers_that_differ",
)
ARE_TOLD = ("unequal_rates", "gathers_in_every_step", "update_by_hand", "unknown_call")
TRICKLE = "trickle:one_in=3,delay=2"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def ends(cli, name, rule, **variables):
    with started_workers(cli, 2, SCRIPT, name, ARIGNOTE_RULE=rule, **variables) as waits:
        return [wait() for wait in waits]


def test_scripts_that_go_on_and_what_they_are_told(cli):
    names = (*ARE_TOLD, *GO_ON, "uneven_end_without_a_round")
    told = run_workers(cli, 2, SCRIPT, *names, ARIGNOTE_RULE="bsp")[0].stderr
    for words in (
        r"the learning rate at step 7 is 0.1 on worker 0 but 0.05 on worker 1",
        r"every step.* all_gather \(apart.py:\d+\)\. These calls \(3 per step\) take .* ms step",
        r"updates the weights of Linear without calling step\(\) on a torch.optim.Optimizer",
        r"uses something_new on DDP's reducer",
    ):
        assert len(re.findall(words, told)) == 1, told
    assert told.index("the learning rate at") < told.index("unequal rates has ended")
    assert "left its training loop" not in told
    assert "overwrit" not in told


def test_the_deadlock_check_does_not_hide_an_awaited_update(cli):
    name = "an_update_that_arrives_during_the_deadlock_check"
    run_workers(cli, 2, SCRIPT, name, ARIGNOTE_RULE="bsp")


@pytest.mark.slow
def test_three_workers_over_mpi_go_on(mpi_cli):
    names = (*GO_ON, "late_skip", "uneven_end_without_a_round")
    ended = mpi_cli("run", "-n", "3", "--rule", "bsp", SCRIPT, *names)
    assert "learning rate" not in ended.err


@pytest.mark.parametrize("rule", [TRICKLE, slow("diloco:period=4"), slow("sgp"), slow("bsp")])
def test_a_worker_that_stops_early_is_named_and_may_still_save(cli, rule):
    first, second = ends(cli, "early_stop", rule)
    assert (first.returncode, second.returncode) == (0, 2), first.stderr + second.stderr
    warning, error = second.stderr.splitlines()
    assert "worker 0 is at destroy_process_group after 8 backward passes" in warning
    assert "worker 0 is at the end of its script after 8 backward passes" in error
    assert "base early stopping on a value that is the same on all workers" in error


@pytest.mark.slow
@pytest.mark.parametrize("rule", [TRICKLE, "local-sgd:period=4", "bsp"])
def test_uneven_batches_before_a_barrier_are_named(cli, rule):
    for ended in ends(cli, "uneven_batches", rule, TIMEOUT_SECONDS="3600"):
        assert ended.returncode == 2, ended.stderr
        assert "Give every worker the same number of batches" in ended.stderr
        assert "Traceback" not in ended.stderr and "replica.shard" not in ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("uneven_batches", r"worker 0 is at barrier \(apart.py:\d+\) .* same number of batches"),
        ("early_stop", r"worker 0 is at the end of its script .* has left its training loop"),
        ("collective_of_one_worker", r"barrier .* All workers must call the same collectives"),
    ],
)
def test_the_causes_are_named_over_mpi_too(cli, name, words):
    cli.environment["TIMEOUT_SECONDS"] = "1000"
    assert re.search(words, cli("run", "-n", "2", "--rule", TRICKLE, SCRIPT, name, code=2).err)


@pytest.mark.slow
def test_worker_0_may_leave_before_the_last_steps_of_another(cli):
    name = "goes_on_after_the_exit_of_worker_0"
    rule = "local-sgd:period=16"
    with started_workers(cli, 2, SCRIPT, name, ARIGNOTE_RULE=rule) as (first, second):
        assert first().returncode == 0
        (cli.folder / "other-has-exited").touch()
        ended = second()
    assert ended.returncode == 0, ended.stderr


@pytest.mark.parametrize("rule", [TRICKLE, slow("streaming-diloco:period=4"), slow("bsp")])
def test_a_worker_that_has_finished_leaves(cli, rule):
    name = "waits_for_the_exit_of_the_other"
    with started_workers(cli, 2, SCRIPT, name, ARIGNOTE_RULE=rule) as (first, second):
        assert second().returncode == 0
        (cli.folder / "other-has-exited").touch()
        ended = first()
    assert ended.returncode == 0, ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["local-sgd:period=4", "bsp"])
def test_over_mpi_it_waits_without_a_timeout(cli, rule):
    cli.environment["TIMEOUT_SECONDS"] = "8"
    cli("run", "-n", "2", "--rule", rule, "--out", "out", SCRIPT, "long_end")
    assert (cli.folder / "saved").exists()
    assert (cli.folder / "out/summary.json").exists()


OWN_EXCEPTHOOK = """
import ctypes, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
def log(kind, error, _):
    print("logged", error)
    if sys.argv[1] == "exits":
        sys.exit(1)
sys.excepthook = log
model(torch.ones(2)).sum().backward(), optimizer.step()
if sys.argv[1] == "is printed":
    ctypes.pythonapi.PyRun_SimpleString(b"raise OSError('harmless')")
elif dist.get_rank() == 0:
    raise OSError("fatal")
else:
    time.sleep(3600)
"""


@pytest.mark.cold
def test_a_worker_that_fails_with_its_own_excepthook_does_not_wait_for_the_others(cli):
    (cli.folder / "train.py").write_text(OWN_EXCEPTHOOK)
    # With a summary to write, a worker that ends normally waits for the others.
    variables = {"ARIGNOTE_RULE": TRICKLE, "ARIGNOTE_OUT": "out"}
    for hook in "returns", "exits":
        with started_workers(cli, 2, "train.py", hook, **variables) as waits:
            first = waits[0]()
        assert first.returncode == 1 and "logged fatal" in first.stdout
    for ended in run_workers(cli, 2, "train.py", "is printed", ARIGNOTE_RULE=TRICKLE):
        assert "logged harmless" in ended.stdout


def test_a_script_that_only_evaluates_ends_well(cli):
    assert "no effect" not in cli("run", "-n", "2", "--rule", "trickle", SCRIPT, "evaluation").err
