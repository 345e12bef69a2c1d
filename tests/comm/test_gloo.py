"""The communicator over gloo, with threads as workers."""

from __future__ import annotations

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from limits import WAIT_SECONDS

from arignote.base.errors import LostWorkerError, UserError
from arignote.comm import gloo_messages
from arignote.comm.base import LinkRate, Peer
from arignote.comm.gloo import GlooCommunicator, join_gloo
from arignote.comm.gloo_messages import SHORT_BYTES, Messages
from arignote.comm.rendezvous import Rendezvous
from arignote.comm.ring import WINDOW, ring_allreduce_
from arignote.exchange.exchange import open_exchange

sys.path.insert(0, str(Path(__file__).parents[1] / "support/worker_checks"))
import comm_checks


@pytest.fixture(autouse=True)
def loopback(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


def on_threads(size, work):
    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(work, range(size)))


def on_workers(size, work):
    store = dist.HashStore()

    def worker(rank):
        comm = join_gloo(Rendezvous(rank, size, store=store), WAIT_SECONDS)
        try:
            return work(comm)
        finally:
            comm.close()

    return on_threads(size, worker)


def test_the_contract_with_five_workers():
    on_workers(5, lambda comm: [check(comm) for check in comm_checks.CHECKS])


def test_what_does_not_fit_into_one_envelope():
    def work(comm):
        texts = [str(rank) * (70 * SHORT_BYTES * rank) for rank in range(3)]
        assert comm.allgather_object(texts[comm.rank], "long texts") == texts
        vector = torch.arange(100_000) + comm.rank
        comm.broadcast_(vector, "a broadcast")
        assert torch.equal(vector, torch.arange(100_000))

    on_workers(3, work)


def test_no_record_of_the_profiler_outlives_a_call():
    """Gloo ends a record in the thread that waits, and so writes to a freed profile."""

    def work(comm):
        with torch.autograd.profiler.profile(enabled=comm.rank == 0) as profile:
            for size in (1, 100_000):
                vector = torch.ones(size)
                ring_allreduce_(comm, vector, 0, "a sum", add_=torch.Tensor.add_, finish_=id)
                assert vector.tolist() == [2] * size
            torch.eye(2)
        return profile

    names = {event.name for event in on_workers(2, work)[0].function_events}
    assert "aten::eye" in names
    assert not [name for name in names if name.startswith("gloo")]


def test_short_and_long_messages_keep_their_order_and_need_no_wait():
    sizes = [SHORT_BYTES, SHORT_BYTES + 1, 0, 1, 3 * SHORT_BYTES] * 20

    def work(comm):
        sent = [torch.full((size,), turn, dtype=torch.uint8) for turn, size in enumerate(sizes)]
        got = [torch.empty_like(one) for one in sent]
        for one in sent:
            comm.send(one, 1 - comm.rank, 0)
        for request in [comm.receive(one, 1 - comm.rank, 0) for one in got]:
            while not request.done():
                time.sleep(0.001)
        assert all(map(torch.equal, got, sent, strict=False))
        comm.synchronize("the end")

    on_workers(2, work)


def test_one_test_finds_all_pieces_of_a_channel_that_have_arrived(wait_until):
    """Trickle times a message by polls, which must not take one piece each."""

    def work(comm):
        other = 1 - comm.rank
        sent = torch.ones(8, 2 * SHORT_BYTES, dtype=torch.uint8)
        got = torch.zeros_like(sent)
        # Neither another channel nor a piece that comes later may hold the others up.
        late = [comm.receive(got[6], other, 1)]
        receives = [comm.receive(row, other, 0) for row in got[:6]]
        late.append(comm.receive(got[7], other, 0))
        sends = [comm.send(row, other, 0) for row in sent[:6]]
        for requests in (receives, sends):
            requests[0].done()
            transfers = [request.transfer for request in requests]
            wait_until(lambda ours=transfers: all(one.is_done for one in ours), "all are seen")
        comm.wait(receives, "the pieces")
        assert not any(request.done() for request in late)
        comm.synchronize("the late pieces")
        comm.wait([comm.send(sent[6], other, 1), comm.send(sent[7], other, 0), *late], "the rest")
        assert got.all()

    on_workers(2, work)


def test_the_longer_messages_of_a_ring_on_a_fast_link_change_no_bit():
    def work(comm):
        slow = torch.randn(1_000_003, generator=torch.Generator().manual_seed(comm.rank))
        fast = slow.clone()
        for vector, mbit in ((slow, 100), (fast, 1000)):
            ring_allreduce_(comm, vector, mbit, "a sum", add_=torch.Tensor.add_, finish_=id)
        assert torch.equal(slow, fast)

    on_workers(3, work)


@pytest.mark.parametrize("codec", ["fp32", "bf16"])
def test_a_long_vector_fits_into_the_window_of_a_ring_on_a_link_that_seems_slow(codec):
    """Each further window would wait for a round trip. The longer messages change no bit."""

    def work(comm):
        exchange = open_exchange(f"ring:{codec}", comm)
        exchange.route.link = LinkRate(10)
        send, sent = comm.send, []
        comm.send = lambda *arguments: sent.append(arguments) or send(*arguments)
        results, counts = [], []
        for comm.uses_gloo in (False, True):
            sent.clear()
            generator = torch.Generator().manual_seed(comm.rank)
            results.append(torch.randn(2_000_003, generator=generator))
            exchange.mean_(results[-1], what="a mean")
            counts.append(len(sent) / 4)  # Three workers make four hops.
        assert counts[0] > WINDOW >= counts[1]
        assert torch.equal(*results)

    on_workers(3, work)


def test_sums_of_different_lengths_are_an_error():
    def work(comm):
        with pytest.raises(UserError, match="All workers must make the same calls"):
            comm.allreduce_scalars([1.0] * (1 + comm.rank), "a mean")

    on_workers(2, work)


def test_a_worker_may_end_first_and_what_it_has_sent_arrives():
    def work(comm):
        if comm.rank == 1:
            comm.wait([comm.send(torch.ones(1), 0, 0) for _ in range(100)], "its last words")
            return
        with pytest.raises(LostWorkerError, match=r"^worker 1 .* exited .* at step 2\. Check"):
            comm.synchronize("step 2")
        got = torch.zeros(100, 1)
        comm.wait([comm.receive(row, 1, 0) for row in got], "its last words")
        assert got.all()

    on_workers(2, work)


@pytest.mark.parametrize("waits_at", ["the end", "a step"])
def test_a_worker_closes_while_its_goodbye_is_held_back(monkeypatch, waits_at):
    """Its peer's listener hears nothing, as if the reset had cut an envelope off."""
    monkeypatch.setattr(gloo_messages, "_GRACE_SECONDS", 0.1)
    monkeypatch.setattr(gloo_messages, "CHECK_SECONDS", 0.05)
    store = dist.HashStore()
    groups = on_threads(2, lambda rank: dist.ProcessGroupGloo(store, rank, 2, timedelta(minutes=1)))
    is_over = threading.Event()

    class Deaf(Messages):
        def _listen(self, source):
            is_over.wait()  # Without an open receive, gloo keeps the goodbye in its queue.

    peers = Peer(0, "a", 1), Peer(1, "b", 2)
    comm = GlooCommunicator(Deaf(groups[0]), 0, peers, [1, 1], 20.0)
    comm.store = store
    with ThreadPoolExecutor() as pool:
        first = pool.submit(Messages(groups[1]).close, 20.0 if waits_at == "the end" else 0.0)
        try:
            if waits_at == "a step":
                with pytest.raises(LostWorkerError, match=r"^worker 1 .* exited or lost"):
                    comm.synchronize("step 1")
            comm.close()
        finally:
            is_over.set()
        first.result()


def test_the_end_has_a_deadline():
    store, timeout = dist.HashStore(), timedelta(seconds=60)
    groups = on_threads(2, lambda rank: dist.ProcessGroupGloo(store, rank, 2, timeout))
    peers = Peer(0, "a", 1), Peer(1, "b", 2)
    comm = GlooCommunicator(Messages(groups[0]), 0, peers, [1, 1], 0.1)
    comm.store = store
    with pytest.raises(
        LostWorkerError, match=r"^worker 1 \(host b, pid 2\) did not respond .* at the end"
    ):
        comm.close()
