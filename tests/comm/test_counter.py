"""The counter gives out every number once, and the next one early only where that costs no time."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.comm.counter import RemoteCounter, SharedCounter
from arignote.comm.serial import SerialCommunicator

sys.path.insert(0, str(Path(__file__).parents[1] / "support/worker_checks"))
import message_checks


def test_limits() -> None:
    counter = SharedCounter(SerialCommunicator())
    assert [counter.take(3) for _ in range(5)] == [0, 1, 2, None, None]
    assert counter.take(2) is None
    assert counter.take(10, first=7) == 7
    assert counter.take(10, first=2) == 8
    assert counter.read() == (9, False)


@pytest.mark.parametrize(
    ("taken", "multiple", "last"), [(0, 3, 0), (1, 3, 3), (3, 3, 3), (4, 3, 6), (5, 1, 5)]
)
def test_stop_completes_a_step(taken: int, multiple: int, last: int) -> None:
    counter = SharedCounter(SerialCommunicator())
    for _ in range(taken):
        counter.take(100)
    counter.stop(multiple)
    while counter.take(100) is not None:
        pass
    assert counter.read() == (last, True)
    counter.stop(100)
    assert counter.take(100) is None


@pytest.mark.parametrize("kind", message_checks.KINDS)
@pytest.mark.parametrize("size", [2, 5])
def test_threads(kind: Any, size: int) -> None:
    run_threads(thread_comms(size), lambda comm: message_checks.check_numbers(comm, kind))
    run_threads(thread_comms(size), lambda comm: message_checks.check_stop(comm, kind))


def of_a_client(work: Any, *, prefetch: bool = False) -> Any:
    """What `work(counter)` returns on worker 1; worker 0 takes no numbers."""

    def rank(comm: Communicator) -> Any:
        counter = RemoteCounter(comm, prefetch=prefetch)
        result = work(counter) if comm.rank == 1 else None
        comm.synchronize("the end of the work")
        counter.close()
        return result

    return run_threads(thread_comms(2), rank)[1]


@pytest.mark.parametrize(("spare", "early"), [(0, 4), (1, 3), (3, 1), (4, 0), (99, 0)])
def test_the_last_numbers_are_not_requested_early(spare: int, early: int) -> None:
    def work(counter: Any) -> list[int]:
        reached = []
        for _ in range(4):
            counter.prefetch(4, spare)
            reached.append(counter.read()[0])
            counter.take(4)
        counter.prefetch(4, spare)
        assert counter.take(4) is None
        return reached

    # One more than were taken, where the request gave a number.
    assert of_a_client(work) == [n + (n < early) for n in range(4)]


def test_a_number_requested_early_survives_a_stop() -> None:
    def work(counter: Any) -> list[Any]:
        counter.prefetch(100, 5)
        counter.stop(3)
        made = [counter.take(100)]
        while made[-1] is not None:
            counter.prefetch(100, 0)
            made.append(counter.take(100))
        return [*made, counter.read()]

    assert of_a_client(work) == [0, 1, 2, None, (3, True)]


def test_the_next_number_is_known_and_the_one_after_it_requested() -> None:
    def work(counter: Any) -> list[Any]:
        seen = []
        while (number := counter.take(9)) is not None:
            counter.prefetch(9, 1)
            seen.append((number, counter.prefetched, counter.read()[0]))
        return seen

    # (taken, known, given out so far): of the last 2 x 1 none is given out early.
    assert of_a_client(work, prefetch=True) == [
        *((n, n + 1, n + 3) for n in range(5)),
        (5, 6, 7),
        (6, None, 7),
        (7, None, 8),
        (8, None, 9),
    ]


@pytest.mark.parametrize("kind", message_checks.KINDS)
@pytest.mark.parametrize("limits", [(1,), (3, 7), (40, 41, 80)])
def test_prefetched_numbers_are_taken_once(kind: Any, limits: Any) -> None:
    def rank(comm: Communicator) -> Any:
        counter = kind(comm, prefetch=True)
        taken, known = [], []
        for limit in limits:
            while (number := counter.take(limit)) is not None:
                taken.append(number)
                counter.prefetch(limit, comm.size)
                if counter.prefetched is not None:
                    known.append(counter.prefetched)
            comm.synchronize("the end of the run")
        counter.close()
        return taken, known

    results = run_threads(thread_comms(3), rank)
    assert sorted(number for taken, _ in results for number in taken) == list(range(limits[-1]))
    assert all(set(known) <= set(taken) for taken, known in results)
    assert limits[-1] <= 20 or any(known for _, known in results)


def test_an_mpi_for_one_thread_is_refused() -> None:
    (comm,) = thread_comms(1)
    comm.thread_multiple = False
    with pytest.raises(UserError, match="threads supports only one thread, but asynchronous rules"):
        RemoteCounter(comm)
