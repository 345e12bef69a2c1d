"""Why a run ended, from the facts alone."""

from __future__ import annotations

import pytest

from arignote.base.failure import FailureReport
from arignote.launch.cause import Cause, EndKind, RunEnd, WorkerEnd, find_cause
from arignote.launch.flavors.base import Death

FAILED, LOST = WorkerEnd(EndKind.FAILED), WorkerEnd(EndKind.LOST)
NAMED = Death(9, rank=1)
SRUN = {"named": NAMED, "names_first_failure": True}
ERROR = FailureReport(rank=0, host="a", exit_code=1, message="KeyError", expected=False)
NOTICED = ERROR.model_copy(update={"message": "Connection closed", "may_pass": True})
TIMEOUT = NOTICED.model_copy(update={"message": "worker 1 did not respond", "expected": True})


def died(rank, number):
    return WorkerEnd(EndKind.DIED, death=Death(number, rank=rank))


def exited(code):
    return WorkerEnd(EndKind.EXITED, exit_code=code)


@pytest.mark.parametrize(
    ("name", "end"),
    [
        ("died-12-9", died(12, 9)),
        ("died-1-0", died(1, 0)),
        ("status-3", exited(3)),
        ("status--1", exited(-1)),
        ("failed", FAILED),
        ("lost", LOST),
        ("failure.json", None),
        ("loaded", None),
    ],
)
def test_what_a_file_says(name, end):
    assert WorkerEnd.from_mark(name) == end


DEATHS = {
    "a good end": ([], RunEnd(0), None),
    "an unknown failure": ([], RunEnd(213), None),
    "the first of two": ([died(2, 11), died(0, 15)], RunEnd(1), Death(11, rank=2)),
    "a record before a message": ([died(2, 0)], RunEnd(1, named=NAMED), Death(0, rank=2)),
    "a message before an exit code": ([], RunEnd(-15, named=NAMED), NAMED),
    "mpirun is killed": ([], RunEnd(-9), Death(9, launcher=True)),
    "the only worker is killed": ([], RunEnd(-9, has_launcher=False), Death(9)),
    "we killed mpirun": ([], RunEnd(-9, by_itself=False), None),
    "we passed on a signal": ([], RunEnd(-10, asked_to_stop=True), None),
    "137 alone": ([], RunEnd(137), Death(9)),
    "137 of a script": ([], RunEnd(137, script_joined=True), None),
    "137 after a stop": ([], RunEnd(137, asked_to_stop=True), None),
    "137 after a report": ([], RunEnd(137, report=ERROR), None),
    "no worker is left": ([], RunEnd(-9, by_itself=False, workers_vanished=True), Death(None)),
    "the workers left before mpirun": ([], RunEnd(0, workers_vanished=True), None),
    "lost, then an error": ([LOST, FAILED], RunEnd(2), Death(None)),
    "lost, and named": ([LOST, exited(143)], RunEnd(2, named=NAMED), NAMED),
    "lost, and recorded": ([LOST, died(2, 11)], RunEnd(2), Death(11, rank=2)),
    "a death, then an exit": ([died(1, 11), exited(3)], RunEnd(2), Death(11, rank=1)),
    "srun knows what came first": ([exited(143)], RunEnd(2, **SRUN), NAMED),
}


@pytest.mark.parametrize(("workers", "run", "death"), DEATHS.values(), ids=DEATHS)
def test_who_died(workers, run, death):
    assert find_cause(workers, run) == Cause(run.exit_code, death, run.report)


EXITS = {
    "an exit, then the clean-up": ([exited(3), died(0, 15), FAILED], RunEnd(143), 3),
    "the first of two exits": ([exited(4), exited(3)], RunEnd(3), 4),
    "an error, then an exit": ([FAILED, exited(5)], RunEnd(1), 5),
    "an error, then the clean-up": ([FAILED, LOST], RunEnd(2, named=NAMED), 2),
    "an error, and we killed mpirun": ([FAILED], RunEnd(-9, by_itself=False), 1),
    "an exit that mpirun takes for a success": ([exited(256)], RunEnd(0), 0),
    "srun names no signal": ([exited(3)], RunEnd(1, **SRUN | {"named": Death(0, rank=1)}), 3),
}


@pytest.mark.parametrize(("workers", "run", "code"), EXITS.values(), ids=EXITS)
def test_a_script_that_ends_itself_is_no_death(workers, run, code):
    assert find_cause(workers, run) == Cause(code, by_script=True)


@pytest.mark.parametrize(
    ("report", "workers", "is_kept"),
    [
        (NOTICED, [], True),
        (NOTICED, [died(1, 15)], True),
        (NOTICED, [died(1, 9)], False),
        (NOTICED, [LOST], False),
        (NOTICED, [exited(3)], False),
        (ERROR, [died(1, 9)], True),
        (ERROR, [exited(3)], True),
        (TIMEOUT, [died(1, 9)], True),
    ],
)
def test_a_report_counts_unless_torch_has_only_noticed_another_end(report, workers, is_kept):
    assert find_cause(workers, RunEnd(1, report=report)).report == (report if is_kept else None)
