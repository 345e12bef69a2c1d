"""All-gathers that go on while their workers do something else."""

from __future__ import annotations

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.comm.gathers import Gathers


def test_several_gathers_end_without_a_wait(wait_until):
    def work(comm):
        comm.thread_multiple = True
        gathers, wire = Gathers(comm, 10), torch.zeros(2, 3, 200_000, dtype=torch.uint8)
        wire[:, comm.rank] = torch.tensor([[1], [11]]) + comm.rank
        started = [gathers.start(gathers.plan(rows)) for rows in wire]
        wait_until(lambda: not any(one.requests for one in started), "the polls end them")
        found = wire.clone()
        for gather in started:
            gathers.wait(gather, "a test")
        gathers.close()
        return found

    wanted = torch.tensor([[1, 2, 3], [11, 12, 13]])[..., None]
    assert (torch.stack(run_threads(thread_comms(3, hosts="abc"), work)) == wanted).all()


def test_the_time_between_two_messages_leaves_out_when_their_sender_began(wait_until):
    first, second = thread_comms(2, hosts="ab")
    now = [0.0]
    gathers = Gathers(first, 10, lambda: now[0])
    rows = torch.zeros(2, 2, 10, dtype=torch.uint8)
    header, body = (gathers.start(gathers.plan(part), is_timed=True) for part in rows)
    for seconds, gather in ((100.0, header), (103.0, body)):
        now[0] = seconds
        (arrival,) = gather.arrivals
        wait_until(lambda a=arrival: a.missing_at == now[0], "a poll misses the message")
        second.send(rows[0, 1], 0, 1)
        wait_until(lambda a=arrival: a.complete_at == now[0], "a poll finds the message")
    now[0] = 500.0
    for gather in (header, body):
        gathers.wait(gather, "a test")
    gathers.close()
    assert gathers.seconds_between(header, body) == pytest.approx(3, abs=0.01)


def test_one_thread_polls_for_the_whole_run_and_ends_with_it(wait_until):
    def work(comm):
        gathers = Gathers(comm, 10)
        plan = gathers.plan(torch.zeros(2, 10, dtype=torch.uint8))
        threads = set()
        for _ in range(5):
            gather = gathers.start(plan)
            wait_until(lambda one=gather: not one.requests, "a poll ends it")
            gathers.wait(gather, "a test")
            wait_until(lambda: gathers._is_idle, "the thread rests")
            threads.add(gathers._thread)
        (thread,) = threads
        assert thread.is_alive()
        gathers.close()
        assert not thread.is_alive()

    run_threads(thread_comms(2, hosts="ab"), work)
