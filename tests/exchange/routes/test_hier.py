"""hier: bytes sent, the order of the sum, and the codec's state for each column."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.comm.base import Communicator
from arignote.exchange.base import Codec, Route
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.exchange import Exchange
from arignote.exchange.routes.asa import ASA
from arignote.exchange.routes.hier import Hierarchical

ELEMENTS = 16 * 1024


class Integers(Codec):
    """Rounds to whole numbers, and keeps what that loses, on both sides."""

    name = "integers"
    worker_rows = 1
    owner_rows = 1
    block = 3000

    def __init__(self) -> None:
        super().__init__()
        self.seeds: list[int] = []

    def wire_bytes(self, elements: int) -> int:
        return 2 * elements

    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        self.seeds.append(seed)
        wanted = values + state[0]
        wire.view(torch.int16).copy_(wanted.round())
        state[0].copy_(wanted - wanted.round())

    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        values.copy_(wire.view(torch.int16))


def run(hosts: str, work: Callable[[Communicator], Any]) -> list[Any]:
    return run_threads(thread_comms(len(hosts), hosts=list(hosts)), work)


def noise(seed: int) -> torch.Tensor:
    return torch.randn(ELEMENTS, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(
    ("hosts", "values"),
    [
        # Of n values, 2 (h-1)/h * n/l from each of the first l workers of every host.
        ("aaaa", [0, 0, 0, 0]),
        ("ab", [1, 1]),
        ("aabb", [1 / 2] * 4),
        ("abab", [1 / 2] * 4),
        ("aaab", [1, 0, 0, 1]),
        ("aabbb", [1 / 2, 1 / 2, 1 / 2, 1 / 2, 0]),
        ("aabbcc", [2 / 3] * 6),
    ],
)
def test_bytes_to_other_hosts(hosts: str, values: list[float]) -> None:
    def work(comm: Communicator) -> int:
        return Exchange(Hierarchical(comm), FP32()).mean_(noise(1), what="a test")

    sent = run(hosts, work)
    # Slices of nearly equal length end at multiples of 1024 elements.
    assert sent == pytest.approx([4 * ELEMENTS * v for v in values], abs=4 * 2 * 1024)


def test_the_order_of_the_sum() -> None:
    def work(comm: Communicator) -> torch.Tensor:
        vector = noise(comm.rank)
        Exchange(Hierarchical(comm), FP32()).mean_(vector, what="a test")
        return vector

    scale = torch.tensor(2 / 5)
    a = (noise(0) + noise(2)) * scale
    b = (noise(1) + noise(3) + noise(4)) * scale
    for vector in run("ababb", work):
        assert torch.equal(vector, (a + b) * 0.5)


@pytest.mark.parametrize("route", [Hierarchical, ASA])
@pytest.mark.parametrize("hosts", ["aab", "aabb", "aabbb", "abab"])
def test_what_a_codec_rounds_away_comes_later(hosts: str, route: type[Route]) -> None:
    """What came out in all rounds is what went in, but for the error of one round."""
    rounds, elements = 30, 400_000

    def work(comm: Communicator) -> torch.Tensor:
        exchange, total = Exchange(route(comm), Integers()), torch.zeros(elements)
        for turn in range(rounds):
            vector = torch.full((elements,), 0.3 * comm.rank + 0.1 * turn)
            exchange.mean_(vector, what="a test")
            total += vector
        return total

    workers = len(hosts)
    came_in = sum(0.3 * r + 0.1 * t for t in range(rounds) for r in range(workers)) / workers
    for total in run(hosts, work):
        assert (total - came_in).abs().max() <= 1.01


def test_every_slice_rounds_with_another_seed() -> None:
    def work(comm: Communicator) -> list[int]:
        codec = Integers()
        exchange = Exchange(Hierarchical(comm), codec)
        for _ in range(3):
            exchange.mean_(noise(1), what="a test")
        return codec.seeds

    seeds = [seed for each in run("aabb", work) for seed in each]
    assert len(set(seeds)) == len(seeds)


def test_a_route_for_a_thread_finds_the_same_memory() -> None:
    def work(comm: Communicator) -> torch.Tensor:
        route = Hierarchical(comm)
        background = route.for_thread(comm.split(0))
        vector = route.allocate(ELEMENTS, torch.float32, torch.device("cpu"))
        vector.copy_(noise(comm.rank))
        comm.synchronize("a test")
        Exchange(background, FP32()).mean_(vector, what="a test")
        # Memory that it knows is not staged.
        assert isinstance(background, Hierarchical)
        assert not background._memory._staging
        background.close()
        route.close()
        return vector

    for vector in run("aabb", work):
        assert torch.allclose(vector, sum(noise(r) for r in range(4)) / 4, atol=1e-6)
