"""Conformance checks for communicators, run over MPI, gloo (see mpi_checks.py) or threads."""

from __future__ import annotations

import time

import numpy as np
import torch

from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic

SIZES = (0, 1, 7, 4096, 1_000_003)


def check_allreduce_scalars(comm: Communicator) -> None:
    n = comm.size
    for turn in range(3):
        total = comm.allreduce_scalars([1.0, comm.rank, turn], "a check")
        assert total.tolist() == [n, n * (n - 1) / 2, n * turn]
        assert total.dtype == np.float64
    assert comm.allreduce_scalars([], "an empty check").shape == (0,)


def check_sum(comm: Communicator) -> None:
    n = comm.size
    for dtype in (torch.float32, torch.float64):
        for elements in SIZES:
            for _ in range(2):
                base = torch.arange(elements, dtype=dtype) % 1000
                vector = base + comm.rank
                comm.synchronize("a sum")
                comm.allreduce_(vector, "a sum")
                assert torch.equal(vector, n * base + n * (n - 1) / 2)


def check_sum_of_nan(comm: Communicator) -> None:
    vector = torch.ones(5)
    if comm.rank == comm.size - 1:
        vector[2], vector[3] = float("nan"), float("inf")
    comm.synchronize("a sum")
    comm.allreduce_(vector, "a sum")
    assert torch.isnan(vector[2])
    assert torch.isinf(vector[3])
    assert vector[0] == comm.size


def check_broadcast(comm: Communicator) -> None:
    for dtype in (torch.float32, torch.float64, torch.int64):
        vector = torch.arange(1001, dtype=dtype) + comm.rank
        comm.broadcast_(vector, "a broadcast")
        assert torch.equal(vector, torch.arange(1001, dtype=dtype))


def check_gather(comm: Communicator) -> None:
    item = {"rank": comm.rank, "text": "é" * comm.rank, "none": None}
    items = comm.allgather_object(item, "a gathering")
    assert [entry["rank"] for entry in items] == list(range(comm.size))
    assert items[-1]["text"] == "é" * (comm.size - 1)


def check_peers(comm: Communicator) -> None:
    assert [peer.rank for peer in comm.peers] == list(range(comm.size))
    assert comm.peers[comm.rank].rank == comm.rank
    assert comm.library
    # All workers run on the same host in this test.
    assert comm.local_rank == comm.rank


def check_messages(comm: Communicator) -> None:
    # Every rank sends every other rank several messages with the same tag, some of them empty.
    others = [rank for rank in range(comm.size) if rank != comm.rank]
    for elements in SIZES:
        sent = [torch.arange(elements).float() + comm.rank + turn for turn in range(2)]
        got = {rank: [torch.empty(elements) for _ in range(2)] for rank in others}
        requests = [comm.send(sent[turn], rank, 3) for rank in others for turn in range(2)]
        requests += [comm.receive(got[rank][turn], rank, 3) for rank in others for turn in (0, 1)]
        comm.wait(requests, "messages")
        assert all(request.done() for request in requests)
        for rank in others:
            for turn in range(2):
                assert torch.equal(got[rank][turn], torch.arange(elements).float() + rank + turn)


def check_several_sums_under_way(comm: Communicator) -> None:
    n = comm.size
    first = comm.iallreduce_scalars([1.0, comm.rank])
    second = comm.iallreduce_scalars([10.0])
    # Other collectives come in between, and messages.
    assert comm.allreduce_scalars([2.0], "a sum between").tolist() == [2 * n]
    vector = torch.full((5,), float(comm.rank))
    comm.allreduce_(vector, "a sum between")
    assert vector.tolist() == [n * (n - 1) / 2] * 5
    if n > 1:
        got = torch.empty(1)
        requests = [comm.receive(got, (comm.rank - 1) % n, 4)]
        requests.append(comm.send(torch.ones(1), (comm.rank + 1) % n, 4))
        comm.wait(requests, "messages between")
    third = comm.iallreduce_scalars([])
    assert first.wait("the first").tolist() == [n, n * (n - 1) / 2]
    assert first.done()
    assert second.wait("the second").tolist() == [10 * n]
    assert third.wait("the third").shape == (0,)


def check_nonblocking_sum(comm: Communicator) -> None:
    n = comm.size
    values = np.array([1.0])
    if comm.rank:
        # The others contribute only after worker 0 has.
        comm.wait([comm.receive(torch.empty(1), 0, 5)], "worker 0")
    request = comm.iallreduce_scalars(values)
    values[0] = 99.0
    if comm.rank == 0:
        assert request.done() == (n == 1)
        comm.wait([comm.send(torch.ones(1), rank, 5) for rank in range(1, n)], "the others")
    while not request.done():
        time.sleep(0)
    assert request.wait("a sum").tolist() == [n]


def check_probe(comm: Communicator) -> None:
    n = comm.size
    assert comm.probe(6) is None
    comm.synchronize("nothing is sent yet")
    if comm.rank:
        sent = [torch.full((3,), 10.0 * comm.rank + turn) for turn in range(2)]
        comm.wait([comm.send(wire, 0, 6) for wire in sent], "two messages")
    else:
        heard: dict[int, list[float]] = {rank: [] for rank in range(1, n)}
        for _ in range(2 * (n - 1)):
            source = _probe_until_found(comm, 6)
            assert comm.probe(7) is None
            wire = torch.empty(3)
            comm.wait([comm.receive(wire, source, 6)], "a message")
            heard[source].append(wire[0].item())
        assert heard == {rank: [10.0 * rank, 10.0 * rank + 1] for rank in range(1, n)}
    assert comm.probe(6) is None
    comm.synchronize("the end of the check")


def check_probe_ignores_messages_being_received(comm: Communicator) -> None:
    if comm.rank == 1:
        sent = [comm.send(torch.full((1,), value), 0, 8) for value in (1.0, 2.0)]
        comm.wait(sent, "two messages")
    if comm.rank == 0 and comm.size > 1:
        first, second = torch.empty(1), torch.empty(1)
        request = comm.receive(first, 1, 8)
        assert _probe_until_found(comm, 8) == 1
        comm.wait([comm.receive(second, 1, 8), request], "two messages")
        assert (first.item(), second.item()) == (1.0, 2.0)
    comm.synchronize("the end of the check")
    assert comm.probe(8) is None


def _probe_until_found(comm: Communicator, tag: int) -> int:
    deadline = time.monotonic() + 280
    while (source := comm.probe(tag)) is None:
        assert time.monotonic() < deadline
        time.sleep(0)
    return source


def check_split(comm: Communicator) -> None:
    part = comm.split(comm.rank % 2)
    members = [rank for rank in range(comm.size) if rank % 2 == comm.rank % 2]
    assert part.size == len(members)
    assert members[part.rank] == comm.rank
    assert part.allreduce_scalars([comm.rank], "a part").tolist() == [sum(members)]
    assert comm.allreduce_scalars([1], "the whole").tolist() == [comm.size]
    duplicate = comm.split(0)
    assert (duplicate.rank, duplicate.size) == (comm.rank, comm.size)
    duplicate.close()
    part.close()


def check_notes(comm):
    notes = Notes(comm, Topic.BUFFERS)
    lengths = [0, 130_000, *range(48, 58), 3]
    for length in [*lengths, 70_000]:
        notes.send(comm.others, [length], bytes([comm.rank]) * length)
    for source in comm.others:
        for length in lengths:
            assert notes.next(source, "a note") == ([length], bytes([source]) * length)
    notes.close("the end")
    assert not list(notes.arrived("the note that nobody has read"))


CHECKS = (
    check_notes,
    check_allreduce_scalars,
    check_sum,
    check_sum_of_nan,
    check_broadcast,
    check_gather,
    check_peers,
    check_messages,
    check_several_sums_under_way,
    check_nonblocking_sum,
    check_probe,
    check_probe_ignores_messages_being_received,
    check_split,
)
