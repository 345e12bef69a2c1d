"""Cases take turns; with workers as threads."""

from __future__ import annotations

import json

from thread_communicator import run_threads, thread_comms

from arignote.bench.harness import Case, Row, measure, report
from arignote.bench.harness import _rows as harness_rows
from arignote.comm.base import Communicator
from arignote.comm.serial import SerialCommunicator


def test_cases_take_turns_and_each_follows_every_other() -> None:
    calls: list[str] = []

    def case(name: str) -> Case:
        return Case(name, lambda: calls.append(name), prepare=lambda: calls.append("prepare"))

    cases = [case("a"), case("b")]
    measure("group", cases, SerialCommunicator(), 1e-9)
    assert [len(case.seconds) for case in cases] == [5, 5]
    assert calls[::2] == ["prepare"] * (len(calls) // 2)
    turns = "".join(calls[1::2])
    # The first round warms up; later each run is repeated, and the order rotates.
    assert turns == "ab" + "aaaabbbb" + "bbbbaaaa" + "aaaabbbb" + "bbbbaaaa" + "aaaabbbb"


def test_rows_hold_the_slowest_worker_and_ratios_by_rounds() -> None:
    """Ratios are taken round by round: the machine gets slower here, and both cases with it."""
    seconds = {"ours": [[1.0, 2.0, 4.0], [2.0, 4.0, 8.0]], "peer": [[1.0, 2.0, 4.0]] * 2}

    def work(comm: Communicator) -> list[Row]:
        cases = [Case("ours", lambda: 10, samples=6), Case("peer", lambda: None, peer=True)]
        for case in cases:
            case.sent_bytes = 10 * comm.rank
            case.seconds = seconds[case.name][comm.rank]
        return harness_rows("group", cases, comm)

    first, second = run_threads(thread_comms(2), work)
    assert first == second
    ours, peer = first
    assert (ours.median_seconds, ours.quartiles, ours.sent_bytes) == (4.0, (3.0, 6.0), 10)
    assert ours.samples_per_second == 2 * 6 / 4.0
    assert ours.ratios == {"peer": 2.0}
    assert peer.samples_per_second is None


def test_only_worker_0_runs_a_case_alone() -> None:
    def work(comm: Communicator) -> list[int]:
        calls: list[int] = []
        (row,) = measure("", [Case("x", lambda: calls.append(1), alone=True)], comm, 1e-9)
        assert (row.workers, row.median_seconds > 0) == (1, True)
        return calls

    first, second = run_threads(thread_comms(2), work)
    assert (bool(first), second) == (True, [])


def test_report() -> None:
    row = Row("7 elements", "auto", 2, 0.004, (0.0035, 0.0045), 10_000, None, {"mpi": 0.5})
    comm = SerialCommunicator()
    read = json.loads(report([row], comm, as_json=True))
    assert read["rows"][0]["ratios"] == {"mpi": 0.5}
    assert read["machine"]["workers"] == 1
    heading, line = report([row], comm).splitlines()[:2]
    assert heading.split() == ["median", "middle", "half", "sent", "/", "mpi"]
    assert " ".join(line.split()) == "7 elements auto 4 ms 3.5 ms .. 4.5 ms 0.01 MB 0.5"
