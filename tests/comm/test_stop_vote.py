"""Workers agree on their last batch without waiting for each other in each one."""

import threading

import pytest
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms

from arignote.comm import stop_vote
from arignote.comm.notes import Notes, Topic
from arignote.comm.stop_vote import StopVote

NEVER = 1000


@pytest.fixture(autouse=True)
def no_batch_is_long(monkeypatch):
    monkeypatch.setattr(stop_vote, "_LONG_SECONDS", 1000)


def last_batch(vote, asks_at):
    return next(n for n in range(NEVER) if vote.is_last_batch("a test", wants_stop=n >= asks_at))


def on_workers(size, work):
    return run_threads(thread_comms(size), lambda comm: work(Notes(comm, Topic.STOP), comm.rank))


@pytest.mark.parametrize("asks_at", [(0, NEVER), (NEVER, 7), (9, 8, 7), (NEVER, 30, 30)])
@pytest.mark.parametrize("seconds", [0, 0.001, 1000])
def test_all_stop_at_one_batch_in_each_loop(monkeypatch, asks_at, seconds):
    monkeypatch.setattr(stop_vote, "_AHEAD_SECONDS", seconds)

    def work(notes, rank):
        return tuple(last_batch(StopVote(notes, n), asks_at[rank] + 20 * n) for n in range(2))

    (lasts,) = set(on_workers(len(asks_at), work))
    for loop, last in enumerate(lasts):
        asked = min(asks_at) + 20 * loop
        assert asked < last <= (3 * asked if seconds else asked) + 1


def test_long_batches_stop_without_a_delay(monkeypatch):
    monkeypatch.setattr(stop_vote, "_AHEAD_SECONDS", 0)
    monkeypatch.setattr(stop_vote, "_LONG_SECONDS", 0)
    assert on_workers(2, lambda notes, rank: last_batch(StopVote(notes, 0), 7 + 9 * rank)) == [7, 7]


def test_nobody_waits_for_a_worker_that_is_still_in_the_previous_batch(monkeypatch):
    monkeypatch.setattr(stop_vote, "_AHEAD_SECONDS", 0)
    begun = threading.Semaphore(0)

    def work(notes, rank):
        vote = StopVote(notes, 0)
        for _ in range(10):
            assert rank == 0 or begun.acquire(timeout=WAIT_SECONDS)
            assert not vote.is_last_batch("a test", wants_stop=False)
            if rank == 0:
                begun.release()

    on_workers(2, work)
