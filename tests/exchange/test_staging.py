"""Vectors staged in host memory: the same bits as without staging, in chunks, never too early."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.accelerator import SideStream
from arignote.comm.base import Communicator
from arignote.exchange import exchange as exchange_module
from arignote.exchange.exchange import Staging, open_exchange

CPU = torch.device("cpu")


class LateStream(SideStream):
    """The slowest stream possible: it copies only when it is waited for."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(device)
        self.pending: list[tuple[torch.Tensor, torch.Tensor]] = []

    def copy_(self, target: torch.Tensor, source: torch.Tensor) -> Any:
        self.pending.append((target, source))
        return LateMark(self, len(self.pending))

    def run(self, until: int) -> None:
        for number in range(until):
            target, source = self.pending[number]
            target.copy_(source)
            self.pending[number] = (target, target)

    def join(self) -> None:
        self.run(len(self.pending))
        self.pending = []


class LateMark:
    def __init__(self, stream: LateStream, number: int) -> None:
        self.stream, self.number = stream, number

    def wait(self) -> None:
        self.stream.run(self.number)


def noise(elements: int, seed: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.randn(elements, generator=torch.Generator().manual_seed(seed)).to(dtype)


def rounds(text: str, hosts: str, elements: int, dtype: torch.dtype, *, staged: bool) -> list[Any]:
    """Every worker's vector after three rounds, and the elements of each call of the route."""

    def work(comm: Communicator) -> tuple[torch.Tensor, list[int]]:
        exchange = open_exchange(text, comm)
        vector = exchange.route.allocate(elements, dtype, CPU)
        exchange.prepare([vector], [[vector.shape]])
        if staged:
            exchange.route.devices = ()  # type: ignore[misc]
        sizes: list[int] = []
        mean_ = exchange.route.mean_

        def counted(part: torch.Tensor, *rest: Any) -> int:
            sizes.append(part.numel())
            return mean_(part, *rest)

        exchange.route.mean_ = counted  # type: ignore[method-assign]
        for turn in range(3):
            vector.copy_(noise(elements, 10 * turn + comm.rank, dtype))
            comm.synchronize("a test")
            exchange.mean_(vector, weight=0.5 + comm.rank / 3, what="a test")
        result = vector.clone()
        comm.synchronize("a test")
        exchange.close()
        return result, sizes

    return run_threads(thread_comms(len(hosts), hosts=list(hosts)), work)


@pytest.fixture(autouse=True)
def small_and_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange_module, "CHUNK", 1500)
    monkeypatch.setattr(exchange_module, "SideStream", LateStream)


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("shm:fp32", "aa"),
        ("shm:fp32", "aaa"),
        ("asa:fp32", "ab"),
        ("asa:fp32", "aaa"),
        ("hier:fp32", "aabbb"),
        ("allreduce:fp32", "aa"),
    ],
)
@pytest.mark.parametrize("elements", [1, 1500, 6001])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_chunks_have_the_bits_of_the_whole(
    text: str, hosts: str, elements: int, dtype: torch.dtype
) -> None:
    direct = rounds(text, hosts, elements, dtype, staged=False)
    by_host = rounds(text, hosts, elements, dtype, staged=True)
    chunks = [1500] * (elements // 1500) + [elements % 1500] * (elements % 1500 > 0)
    for (expected, _), (found, sizes) in zip(direct, by_host, strict=True):
        assert torch.equal(found, expected)
        assert sizes == 3 * chunks


@pytest.mark.parametrize(
    ("text", "hosts"),
    # MPI may add in another order for another length; a codec's slices would be others.
    [("allreduce:fp32", "aaa"), ("asa:fp16", "aa"), ("asa:onebit", "aaa")],
)
def test_vectors_that_cannot_be_split_are_sent_whole(text: str, hosts: str) -> None:
    direct = rounds(text, hosts, 6001, torch.float32, staged=False)
    by_host = rounds(text, hosts, 6001, torch.float32, staged=True)
    for (expected, _), (found, sizes) in zip(direct, by_host, strict=True):
        assert torch.equal(found, expected)
        assert sizes == [6001] * 3


def test_chunks_are_exchanged_while_later_ones_are_copied() -> None:
    staging = Staging(CPU)
    down, up = staging._down, staging._up
    assert isinstance(down, LateStream) and isinstance(up, LateStream)
    vector = noise(4000, 1)
    expected = 2 * vector
    waiting: list[int] = []

    def double(chunk: torch.Tensor, part: slice) -> int:
        waiting.append(sum(target is not source for target, source in down.pending))
        chunk.mul_(2)
        return part.stop - part.start

    assert staging.through(vector, torch.float32, double, in_chunks=True) == 4000
    assert torch.equal(vector, expected)
    assert waiting == [2, 1, 0]
    assert up.pending == []


def test_vectors_of_many_lengths_share_one_buffer() -> None:
    staging = Staging(CPU)
    for elements in (10, 4000, 1700, 3, 4001, 2000):
        vector = noise(elements, elements)
        staging.through(vector, torch.float32, lambda chunk, _: len(chunk.neg_()), in_chunks=True)
        assert torch.equal(vector, -noise(elements, elements))
    assert [len(memory) for memory in staging._host.values()] == [4001]
