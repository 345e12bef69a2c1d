"""Parameter servers: the same bits wherever the weights are, and nothing is lost."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.comm.process_groups import ProcessGroups, form_groups
from arignote.config.registry import CODECS
from arignote.exchange.servers import remote as remote_server
from arignote.exchange.servers.base import ParameterServer, ServerSide
from arignote.exchange.vector_messages import Array
from arignote.rules.asgd import ASGDOptions, Push
from arignote.rules.easgd import Elastic, exchange_, pull_worker_
from script import Script

ALPHA = 0.5


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """So some vectors have more chunks than may be pending."""
    monkeypatch.setattr(remote_server, "CHUNK_ELEMENTS", 1000)


def with_server(
    workers: int,
    servers: int,
    elements: int,
    rule: ServerSide,
    work: Callable[[ProcessGroups, ParameterServer], Any],
    *,
    codec: str = "fp32",
    hosts: list[str] | None = None,
    dtype: torch.dtype = torch.float32,
    script: Script | None = None,
) -> list[Any]:
    """Open a parameter server, run `work` on every worker; their results."""

    def rank(whole: Communicator) -> Any:
        groups = form_groups(whole, servers)
        spoken = CODECS.load(codec)()
        if groups.is_server:
            remote_server.serve(groups, lambda described, name: (rule, spoken))
            return None
        vector = torch.zeros(elements, dtype=dtype)
        (server,) = remote_server.open_parameter_servers(groups, [vector], "", rule, spoken)
        result = work(groups, server)
        groups.workers.synchronize("the end")
        server.close()
        return result

    comms = thread_comms(workers + servers, hosts=hosts or (), script=script)
    return run_threads(comms, rank)[:workers]


def elastic_exchange(server: ParameterServer, x: Array, fused: bool = False) -> int:
    """As EASGD does it: in steps, or in one pass."""
    rate, room = x.dtype.type(ALPHA), np.empty(100, dtype=x.dtype)

    def pull(place: slice, difference: Array) -> None:
        x[place] -= rate * difference

    def in_one_pass(place: slice, center: Array) -> None:
        exchange_(x[place], center, -rate, rate, room)

    one_pass = in_one_pass if fused else None
    return server.push_pull([ALPHA], x.__getitem__, pull, "an exchange", one_pass).staleness


def vector(rank: int, elements: int, dtype: type = np.float32) -> Array:
    return np.random.default_rng(rank).standard_normal(elements).astype(dtype)


PLACES: list[tuple[int, list[str] | None]] = [
    (0, None),
    (1, None),
    (3, None),
    (0, ["a", "b", "b"]),
]
"""(servers, hosts): shared memory, servers, a thread of worker 0."""


@pytest.mark.parametrize("elements", [7, 20_001])
@pytest.mark.parametrize("kind", [np.float32, np.float64])
@pytest.mark.parametrize("fused", [False, True])
def test_the_same_bits_wherever_the_weights_are(elements: int, kind: Any, fused: bool) -> None:
    def work(groups: ProcessGroups, server: ParameterServer) -> tuple[Array, torch.Tensor]:
        x = vector(groups.workers.rank, elements, kind)
        for turn in range(3 * 2):
            if turn % 3 == groups.workers.rank:
                elastic_exchange(server, x, fused)
            groups.workers.synchronize("a turn")
        return x, server.read()

    xs, c = [vector(rank, elements, kind) for rank in range(3)], np.zeros(elements, kind)
    for turn in range(6):
        d = xs[turn % 3] - c
        xs[turn % 3] = xs[turn % 3] - kind(ALPHA) * d
        c = c + kind(ALPHA) * d
    dtype = torch.from_numpy(c).dtype
    for servers, hosts in PLACES:
        found = with_server(3, servers, elements, Elastic(), work, hosts=hosts, dtype=dtype)
        for (x, weights), expected in zip(found, xs, strict=True):
            assert np.array_equal(x, expected)
            assert np.array_equal(weights.numpy(), c)


@pytest.mark.parametrize("codec", ["fp32", "fp16", "bf16"])
@pytest.mark.parametrize(("servers", "hosts"), [(1, None), (2, None), (0, ["a", "b", "b"])])
def test_what_a_worker_loses_the_server_gains(
    codec: str, servers: int, hosts: list[str] | None
) -> None:
    elements = 5001

    def work(groups: ProcessGroups, server: ParameterServer) -> tuple[Array, torch.Tensor]:
        x = vector(groups.workers.rank, elements)
        for _ in range(5):
            elastic_exchange(server, x)
        groups.workers.synchronize("all exchanges")
        return x.astype(np.float64), server.read()

    results = with_server(3, servers, elements, Elastic(), work, codec=codec, hosts=hosts)
    total = sum(x for x, _ in results) + results[0][1].double().numpy()
    before = sum(vector(rank, elements).astype(np.float64) for rank in range(3))
    # To the rounding of float32, not to that of the wire.
    assert np.abs(total - before).max() < 2e-6


@pytest.mark.parametrize("workers", [1, 2, 4])
@pytest.mark.parametrize("servers", [0, 1, 2])
def test_no_order_of_messages_loses_anything(workers: int, servers: int) -> None:
    elements = 11

    def work(
        groups: ProcessGroups, server: ParameterServer
    ) -> tuple[Array, list[int], torch.Tensor]:
        x = vector(groups.workers.rank, elements, np.float64)
        seen = [elastic_exchange(server, x) for _ in range(4)]
        groups.workers.synchronize("all exchanges")
        return x, seen, server.read()

    for seed in range(8):
        results = with_server(
            workers, servers, elements, Elastic(), work, dtype=torch.float64, script=Script(seed)
        )
        total = sum(x for x, _, _ in results) + results[0][2].numpy()
        before = sum(vector(rank, elements, np.float64) for rank in range(workers))
        assert np.allclose(total, before, atol=1e-12)
        # Each worker sees every update of the others at most once.
        assert all(sum(seen) <= 4 * (workers - 1) for _, seen, _ in results)
        assert sum(sum(seen) for _, seen, _ in results) >= 4 * (workers - 1) - 4


def test_staleness_counts_the_updates_of_others() -> None:
    for servers in (0, 1, 2):

        def work(groups: ProcessGroups, server: ParameterServer) -> list[int]:
            x, seen = vector(groups.workers.rank, 5), []
            for rank in [0, 1, 1, 0, 2, 0, 1]:
                if groups.workers.rank == rank:
                    seen.append(elastic_exchange(server, x))
                groups.workers.synchronize("a turn")
            return seen

        assert with_server(3, servers, 5, Elastic(), work) == [[0, 2, 1], [1, 0, 3], [4]]


@pytest.mark.parametrize("staleness", ["ignore", "divide"])
def test_asgd_against_numpy(staleness: str) -> None:
    elements, order = 9, [0, 1, 1, 2, 0, 2, 1, 0]

    def work(groups: ProcessGroups, server: ParameterServer) -> torch.Tensor:
        for turn, rank in enumerate(order):
            if groups.workers.rank == rank:
                server.push_pull(
                    [],
                    vector(turn, elements, np.float64).__getitem__,
                    lambda place, weights: None,
                    "an exchange",
                )
            groups.workers.synchronize("a turn")
        return server.read()

    c, last = np.zeros(elements), [0, 0, 0]
    for turn, rank in enumerate(order):
        late, last[rank] = turn - last[rank], turn + 1
        c += vector(turn, elements, np.float64) / (1 + late if staleness == "divide" else 1)
    rule = Push(ASGDOptions(staleness=staleness))
    for weights in with_server(3, 1, elements, rule, work, dtype=torch.float64):
        assert np.allclose(weights.numpy(), c, rtol=1e-12)


@pytest.mark.parametrize(("servers", "hosts"), [(0, None), (2, None), (0, ["a", "b"])])
def test_what_is_written_is_read(servers: int, hosts: list[str] | None) -> None:
    def work(groups: ProcessGroups, server: ParameterServer) -> torch.Tensor:
        if groups.workers.rank == 0:
            server.write(torch.arange(5000.0))
        groups.workers.synchronize("the writing")
        return server.read()

    for weights in with_server(2, servers, 5000, Elastic(), work, hosts=hosts):
        assert torch.equal(weights, torch.arange(5000.0))


def test_refusals() -> None:
    message = r"tensor of 3 elements across 4 parameter servers. Pass --servers 3 or a smaller"
    with pytest.raises(UserError, match=message):
        with_server(2, 4, 3, Elastic(), lambda groups, server: None)
    with pytest.raises(UserError, match=r"the codec fp16 has no benefit here"):
        with_server(2, 0, 3, Elastic(), lambda groups, server: None, codec="fp16")


def test_bytes_and_load_of_a_server() -> None:
    def work(groups: ProcessGroups, server: ParameterServer) -> Any:
        push = vector(groups.workers.rank, 5000).__getitem__
        return server.push_pull([ALPHA], push, lambda place, answer: None, "an exchange")

    for codec, wire_bytes in (("fp32", 2 * 5000 * 4), ("bf16", 2 * 5000 * 2)):
        for done in with_server(2, 1, 5000, Elastic(), work, codec=codec):
            assert done.wire_bytes == wire_bytes
            assert 0 <= done.server_load < 1
    for done in with_server(2, 0, 5000, Elastic(), work):
        assert (done.wire_bytes, done.server_load) == (0, None)


@pytest.mark.parametrize("elements", [1, 6000])
def test_the_distance_of_an_exchange(elements: int) -> None:
    x, c = vector(1, elements), vector(2, elements)
    d = x - c
    moved = x - np.float32(0.25) * d
    expected = (np.square(d, dtype=np.float64).sum(), np.square(moved, dtype=np.float64).sum())
    own, rate = x.copy(), np.float32(-0.25)
    assert exchange_(
        own, c.copy(), rate, np.float32(0.5), np.empty(512, np.float32)
    ) == pytest.approx(expected, rel=1e-5)
    assert np.array_equal(own, moved)
    assert pull_worker_(x, d, rate) == pytest.approx(expected, rel=1e-5)
    assert np.array_equal(x, moved)
