"""Checks of batch counters, mailboxes and request servers, over MPI (mpi_checks.py) or threads."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any

import torch

from arignote.comm.base import Communicator
from arignote.comm.counter import BatchCounter, RemoteCounter, SharedCounter
from arignote.comm.messages import Client, Mailbox, Reply, RequestServer

KINDS = (SharedCounter, RemoteCounter)


def check_numbers(comm: Communicator, kind: Any) -> None:
    """Check that a batch counter issues each number once, in increasing order on each worker."""
    counter: BatchCounter = kind(comm)
    assert counter.read() == (0, False)
    comm.synchronize("the first read")
    for first, limit in ((0, 50), (0, 50), (0, 53), (60, 70)):
        taken = []
        while (number := counter.take(limit, first)) is not None:
            taken.append(number)
        assert taken == sorted(taken)
        everything = sorted(chain(*comm.allgather_object(taken, "the numbers")))
        expected = {(0, 50): range(50), (0, 53): range(50, 53), (60, 70): range(60, 70)}
        assert everything in ([], list(expected[first, limit])), everything
        assert counter.read() == (limit, False)
        comm.synchronize("the read")
    counter.close()


def check_stop(comm: Communicator, kind: Any) -> None:
    """Check that a stopped counter finishes the current step, and that later stops are ignored."""
    n = comm.size
    counter: BatchCounter = kind(comm)
    taken = [counter.take(100 * n)] if comm.rank else []
    comm.synchronize("the first numbers")
    if comm.rank == 0:
        assert counter.read() == (n - 1, False)
        counter.stop(n)
        counter.stop(5 * n)
    comm.synchronize("the stop")
    while (number := counter.take(100 * n)) is not None:
        taken.append(number)
    everything = sorted(chain(*comm.allgather_object(taken, "the numbers")))
    completed = n if n > 1 else 0
    assert everything == list(range(completed))
    assert counter.read() == (completed, True)
    assert counter.take(10**9, 10**6) is None
    counter.close()


class Doubler:
    """A test request handler that sums each request's first number and doubles its payload.

    The second number of a request is the size of its payload in bytes.
    """

    def __init__(self) -> None:
        self.total = 0.0
        self.sources: list[int] = []

    @staticmethod
    def payload_bytes(source: int, numbers: Sequence[float]) -> int:
        """Return the payload size of a request, as `Mailbox` requires."""
        return int(numbers[1])

    def handle(self, source: int, numbers: Sequence[float], payload: torch.Tensor | None) -> Reply:
        """Handle a request for `RequestServer`, returning the running total and the payload."""
        self.total += numbers[0]
        self.sources.append(source)
        if payload is not None:
            payload.view(torch.float32).mul_(2)
        return [self.total], payload


def check_requests(comm: Communicator) -> None:
    """Check that the last rank can serve several concurrent requests from every other rank."""
    part, server, n = comm.split(0), comm.size - 1, comm.size
    if comm.rank == server:
        doubler = Doubler()
        RequestServer(Mailbox(part, doubler.payload_bytes), doubler.handle, n - 1).run()
        assert doubler.total == 20 * (n - 1)
        assert sorted(doubler.sources) == sorted([*range(n - 1)] * 20)
    else:
        client = Client(Mailbox(part), [server])
        requests = []
        for turn in range(20):
            payload = torch.arange((0, 1, 9003)[turn % 3]).float() + comm.rank
            numbers = (1, 4 * len(payload))
            sent, answer = (payload, torch.empty_like(payload)) if len(payload) else (None, None)
            wires = (None if one is None else one.view(torch.uint8) for one in (sent, answer))
            requests.append((client.request(0, numbers, *wires), payload, answer))
        for request, payload, answer in requests:
            load, total, *_ = client.finish(request, "a reply")
            assert 0 < total <= 20 * (n - 1)
            assert 0 <= load < 1
            assert answer is None or torch.equal(answer, 2 * payload)
        client.close("the goodbye")
    comm.synchronize("the end of the check")
    part.close()


def check_messages(comm: Communicator) -> None:
    """Check that `drain` delivers all pending messages, and that goodbye messages arrive last."""
    others = [rank for rank in range(comm.size) if rank != comm.rank]
    box = Mailbox(comm.split(0), lambda source, numbers: 8 * int(numbers[0]))
    got: list[tuple[int, float, int]] = []

    def receive(message: Any) -> None:
        got.append((message.source, message.numbers[1], len(message.payload)))

    for turn in range(5):
        for rank in others:
            box.send(rank, [1 + turn, turn], torch.zeros(8 * (1 + turn), dtype=torch.uint8))
        if (message := box.next()) is not None:
            receive(message)
    box.drain(receive, "the messages")
    assert {rank: [one for one in got if one[0] == rank] for rank in others} == {
        rank: [(rank, turn, 8 * (1 + turn)) for turn in range(5)] for rank in others
    }
    assert not box.busy
    assert not box.gone
    box.say_goodbye()
    box.close("the goodbyes")
    assert box.gone == set(others)


def check_all(comm: Communicator) -> None:
    """Run all checks in this module."""
    for kind in KINDS:
        check_numbers(comm, kind)
        check_stop(comm, kind)
    check_requests(comm)
    check_messages(comm)
