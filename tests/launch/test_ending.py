"""What is reported when a run ends, and the exit code."""

from __future__ import annotations

import signal

import pytest

from arignote.base.errors import ArignoteError, WorkerError
from arignote.base.failure import FailureReport
from arignote.config.load import NEXT_CONFIG_FILE
from arignote.config.settings import Launch
from arignote.launch.ending import conclude, reason
from arignote.launch.flavors.base import Death
from arignote.launch.outcome import Outcome
from arignote.recorder.events import EventFile
from arignote.recorder.summary import SUMMARY_FILE, Summary


def write_summary(folder, status, not_saved=""):
    summary = Summary(
        status=status,
        model="m",
        data="d",
        rule="bsp",
        exchange="allreduce:fp32",
        library="none",
        parameters=1,
        workers=1,
        steps=7,
        not_saved=not_saved,
        epochs=1,
        samples=1,
        images_per_second=1.0,
        seconds={},
        wire_bytes=0,
        metrics={},
        weights_sha256="0",
    )
    (folder / SUMMARY_FILE).write_text(summary.model_dump_json())


def test_workers_that_exited_without_an_error(tmp_path):
    message = failed(Outcome(0), tmp_path)
    assert message.startswith("the workers exited without an error before the run had finished.")


def test_processes_left_after_the_end_are_reported(tmp_path, capsys):
    write_summary(tmp_path, "finished")
    assert conclude(Outcome(-15), tmp_path, Launch()) == 0
    assert (
        "the run finished, and its remaining processes were terminated" in capsys.readouterr().err
    )


def test_an_error_while_stopping_is_reported(tmp_path):
    report = FailureReport(
        rank=1, host="a", exit_code=1, message="Traceback ...\nX", expected=False
    )
    with pytest.raises(WorkerError, match="X"):
        conclude(Outcome(1, asked_to_stop=signal.SIGTERM, report=report), tmp_path, Launch())


def test_a_stop_signal_after_the_run_had_finished(tmp_path, capsys):
    write_summary(tmp_path, "finished")
    assert conclude(Outcome(0, asked_to_stop=signal.SIGTERM), tmp_path, Launch()) == 0
    assert (
        capsys.readouterr().err
        == "arignote: the run had already finished when it received SIGTERM\n"
    )


def save(folder):
    """Make the folder look as if a checkpoint had been written."""
    (folder / "checkpoints/step-00000007").mkdir(parents=True)


def test_a_stop_that_saved_a_checkpoint(tmp_path, capsys):
    save(tmp_path)
    write_summary(tmp_path, "stopped")
    assert conclude(Outcome(0, asked_to_stop=signal.SIGINT), tmp_path, Launch()) == 130
    assert capsys.readouterr().err == (
        "arignote: stopped by SIGINT, saved at step 7. To resume, run: "
        f"arignote train --resume {tmp_path}\n"
    )


def test_a_stop_that_saved_no_checkpoint(tmp_path, capsys):
    report = FailureReport(rank=0, host="a", exit_code=1, message="lost", expected=True)
    outcome = Outcome(-15, asked_to_stop=signal.SIGTERM, report=report)
    assert conclude(outcome, tmp_path, Launch()) == 143
    assert (
        "stopped by SIGTERM. No checkpoint was saved yet, so you need to start the run again."
        in capsys.readouterr().err
    )
    save(tmp_path)
    assert conclude(outcome, tmp_path, Launch()) == 143
    said = capsys.readouterr().err
    assert (
        "stopped by SIGTERM (the latest checkpoint is from step 7). To resume, run: arignote tr"
        in said
    )


def test_workers_stopped_by_another_program(tmp_path, capsys):
    write_summary(tmp_path, "stopped")
    save(tmp_path)
    assert conclude(Outcome(0), tmp_path, Launch()) == 143
    said = capsys.readouterr().err
    assert "arignote: the workers were stopped, saved at step 7. To resume, run: " in said


FULL = "worker 0: [Errno 28] No space left on device"


@pytest.mark.parametrize("asked", [0, signal.SIGTERM])
def test_a_finished_run_whose_last_step_was_not_saved(tmp_path, asked):
    write_summary(tmp_path, "finished", FULL)
    why = f"training finished, but the final checkpoint could not be written ({FULL}). "
    assert (
        failed(Outcome(0, asked_to_stop=asked), tmp_path)
        == f"{why}There is no earlier checkpoint on disk."
    )
    (tmp_path / "checkpoints/step-00000005").mkdir(parents=True)
    outcome = Outcome(0, asked_to_stop=asked)
    assert failed(outcome, tmp_path) == f"{why}The latest checkpoint on disk is from step 5."


def test_a_stopped_run_whose_last_step_was_not_saved(tmp_path, capsys):
    write_summary(tmp_path, "stopped", FULL)
    (tmp_path / "checkpoints/step-00000005").mkdir(parents=True)
    assert conclude(Outcome(0, asked_to_stop=signal.SIGTERM), tmp_path, Launch()) == 143
    assert capsys.readouterr().err == (
        "arignote: stopped by SIGTERM at step 7, but the final checkpoint could not be written "
        f"({FULL}). The latest checkpoint on disk is from step 5. "
        f"To resume, run: arignote train --resume {tmp_path}\n"
    )


def test_the_summary_of_an_earlier_part_does_not_count_if_no_worker_trained(tmp_path):
    write_summary(tmp_path, "finished")
    (tmp_path / NEXT_CONFIG_FILE).touch()
    assert failed(Outcome(0), tmp_path).startswith(
        "the workers exited without an error before the run had finished"
    )


@pytest.mark.parametrize("code", [1, 2])
def test_a_reported_user_error(tmp_path, code):
    report = FailureReport(rank=1, host="a", exit_code=code, message="no file 'x'", expected=True)
    with pytest.raises(ArignoteError) as caught:
        conclude(Outcome(9, report=report, death=Death(9)), tmp_path, Launch())
    assert (str(caught.value), caught.value.exit_code) == ("no file 'x'", code)
    assert ArignoteError.exit_code == 2


def test_a_reported_traceback(tmp_path):
    report = FailureReport(
        rank=1, host="a", exit_code=1, message="Traceback ...\nX", expected=False
    )
    with pytest.raises(WorkerError) as caught:
        conclude(Outcome(1, report=report), tmp_path, Launch())
    assert str(caught.value) == "arignote: worker 1 on a failed:\nTraceback ...\nX"
    assert caught.value.exit_code == 1


def failed(outcome, folder, launch=None):
    with pytest.raises(ArignoteError) as caught:
        conclude(outcome, folder, launch or Launch())
    assert caught.value.exit_code == 1
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_workers_that_did_not_all_join(tmp_path):
    outcome = Outcome(-15, death=Death(15), overdue=True)
    message = failed(outcome, tmp_path, Launch(workers=3, start_timeout_seconds=2.5))
    assert message.startswith(
        "not all of the 3 workers started within 2.5 s (launch.start_timeout_seconds). Run "
        "`arignote doctor`, and check whether this machine is overloaded."
    )
    outcome.missing = "worker 1, worker 2"
    message = failed(outcome, tmp_path, Launch(workers=3, start_timeout_seconds=2.5))
    assert message.endswith(": worker 1, worker 2 never began to initialize MPI")


def test_a_launcher_that_failed(tmp_path):
    assert failed(Outcome(213), tmp_path) == (
        "the launcher exited with code 213. No checkpoint was saved yet, so you need to start the "
        "run again."
    )


def test_the_reason_a_worker_reported(tmp_path):
    report = FailureReport(
        rank=1, host="a", exit_code=1, message="Traceback ...\nX: y\n", expected=False
    )
    assert reason(Outcome(1, report=report), tmp_path, Launch()) == "X: y"


BROKE = "was killed, or its host or network failed (the connections to it were lost)"
LEFT = "exited in the middle of the run without an error (does your code call os._exit?)"
FULL = (
    "was killed by SIGBUS, which can happen when /dev/shm is full (run `df /dev/shm` on that host "
    "to check)"
)
SERVER = {"rank": 2, "host": "b", "pid": 72, "kind": "server"}
PEERS = [{"rank": 0, "host": "a", "pid": 70}, {"rank": 1, "host": "b", "pid": 71}]


@pytest.mark.parametrize(
    ("peers", "death", "who"),
    [
        (None, Death(9), "a worker was killed by SIGKILL"),
        (None, Death(9, pid=71), "a worker (pid 71) was killed by SIGKILL"),
        (None, Death(9, rank=2), "server 2 was killed by SIGKILL"),
        (PEERS, Death(9, rank=1), "worker 1 (host b, pid 71) was killed by SIGKILL"),
        (PEERS, Death(11, pid=70), "worker 0 (host a, pid 70) was killed by SIGSEGV"),
        (
            PEERS,
            Death(9, launcher=True),
            "the process that launched the workers was killed by SIGKILL",
        ),
        (PEERS[:1], Death(9), "worker 0 (host a, pid 70) was killed by SIGKILL"),
        (PEERS[:1], Death(9, pid=99), "a worker (pid 99) was killed by SIGKILL"),
        (PEERS, Death(0, rank=1), f"worker 1 (host b, pid 71) {LEFT}"),
        (PEERS, Death(7, pid=70), f"worker 0 (host a, pid 70) {FULL}"),
        (PEERS, Death(None, host="b.site"), f"worker 1 (host b, pid 71) {BROKE}"),
        (PEERS, Death(None, host="c"), f"a worker (host c) {BROKE}"),
        (None, Death(None, host="b"), f"a worker (host b) {BROKE}"),
        ([*PEERS, SERVER], Death(9, rank=2), "server 2 (host b, pid 72) was killed by SIGKILL"),
        ([*PEERS, SERVER], Death(None, host="b"), f"worker 1 or server 2 (host b) {BROKE}"),
    ],
)
def test_a_worker_that_was_killed(tmp_path, peers, death, who):
    save(tmp_path)
    if peers is not None:
        log = EventFile(tmp_path)
        log.write("start", peers=[{"rank": 5, "host": "old", "pid": 71}])
        log.write("start", peers=peers)
        log.close()
    outcome = Outcome(137, death=death, joined=True)
    assert failed(outcome, tmp_path, Launch(workers=2)) == (
        f"{who}. All other processes were terminated. To resume, run: arignote train --resume "
        f"{tmp_path}"
    )


def test_a_worker_that_died_at_its_start_is_not_taken_for_an_earlier_one(tmp_path):
    log = EventFile(tmp_path)
    log.write("start", peers=PEERS)
    log.close()
    outcome = Outcome(137, death=Death(9, rank=1), joined=False)
    assert reason(outcome, tmp_path, Launch(workers=2)) == "worker 1 was killed by SIGKILL"
