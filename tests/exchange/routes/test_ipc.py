"""ipc: its arithmetic and its steps, on CPU memory that the threads of one process share."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.exchange import Exchange
from arignote.exchange.routes import ipc
from arignote.exchange.routes.ipc import IPC
from arignote.exchange.routes.shm import SharedMemory

CPU = torch.device("cpu")


class OnCPU(IPC):
    """The same steps where there is nothing to synchronize."""

    devices = ("cpu",)

    def _check(self) -> None:
        pass

    def _settle(self, device: torch.device) -> None:
        pass


@pytest.fixture(autouse=True)
def opened(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Handles are places in a table; as torch counts them, each is opened once."""
    table: dict[int, torch.Tensor] = {}
    count = itertools.count()

    def lend(vector: torch.Tensor) -> int:
        table[number := next(count)] = vector
        return number

    monkeypatch.setattr(accelerator, "lend", lend)
    monkeypatch.setattr(accelerator, "borrow", lambda loan, like: table.pop(loan))
    yield
    assert not table


def run(workers: int, work: Callable[[Communicator], Any]) -> list[Any]:
    return run_threads(thread_comms(workers), work)


def noise(elements: int, seed: int) -> torch.Tensor:
    return torch.randn(elements, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("workers", [1, 2, 3, 5])
def test_the_bits_of_shm(workers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ipc, "_BLOCK", 1000)

    def work(comm: Communicator) -> None:
        both = [Exchange(route(comm), FP32()) for route in (OnCPU, SharedMemory)]
        for elements in (0, 1, 7, 4096, 100_003):
            vectors = [e.route.allocate(elements, torch.float32, CPU) for e in both]
            assert torch.equal(vectors[0], torch.zeros(elements))
            for turn in range(2):
                for exchange, vector in zip(both, vectors, strict=True):
                    vector.copy_(noise(elements, comm.rank + turn))
                    comm.synchronize("a test")
                    weight = 0.5 + comm.rank / 3
                    assert exchange.mean_(vector, weight=weight, what="a test") == 0
                assert torch.equal(*vectors)
        both[0].route.close()

    run(workers, work)


def test_parts_and_memory_from_elsewhere() -> None:
    def work(comm: Communicator) -> None:
        exchange = Exchange(OnCPU(comm), FP32())
        vector = exchange.route.allocate(5000, torch.float32, CPU)
        plain = torch.empty(5000)
        expected = sum(noise(5000, rank) for rank in range(3)) / 3
        for _ in range(2):
            vector.copy_(noise(5000, comm.rank))
            plain.copy_(vector)
            for part in (slice(0, 11), slice(11, 5000)):
                exchange.mean_(vector[part], what="a test")
            exchange.mean_(plain, what="a test")
            assert torch.equal(vector, plain)
            assert torch.allclose(vector, expected, atol=1e-6)

    run(3, work)


@pytest.mark.parametrize("workers", [2, 3])
def test_shards(workers: int) -> None:
    def work(comm: Communicator) -> None:
        route = OnCPU(comm)
        vector = route.allocate(9001, torch.float32, CPU)
        expected = sum(noise(9001, rank) for rank in range(workers)) / workers
        for _ in range(2):
            vector.copy_(noise(9001, comm.rank))
            own = route.own_slice(9001)
            assert route.reduce_scatter_(vector, "a test") == 0
            vector[own] *= 2
            assert route.all_gather_(vector, "a test") == 0
            assert torch.allclose(vector, 2 * expected, atol=1e-5)
            comm.synchronize("a test")

    run(workers, work)


def test_a_route_for_a_thread_finds_the_same_memory() -> None:
    def work(comm: Communicator) -> None:
        route = OnCPU(comm)
        vector = route.allocate(100, torch.float32, CPU)
        vector.fill_(comm.rank)
        background = route.for_thread(comm.split(0))
        assert isinstance(background, OnCPU)
        Exchange(background, FP32()).mean_(vector, what="a test")
        assert not background._staging
        assert vector.tolist() == [0.5] * 100

    run(2, work)


def test_refusals(monkeypatch: pytest.MonkeyPatch) -> None:
    def hosts(comm: Communicator) -> None:
        message = (
            r"ipc only works within a single host, but the workers are on 2 hosts. Use nccl:fp32 "
            "or asa:fp32"
        )
        with pytest.raises(UserError, match=message):
            IPC(comm)

    run_threads(thread_comms(2, hosts=["a", "b"]), hosts)

    def no_cuda(comm: Communicator) -> None:
        message = r"ipc requires a GPU for every worker, .*(CUDA|NVIDIA).* On CPUs, use shm:fp32"
        with pytest.raises(UserError, match=message):
            IPC(comm)

    monkeypatch.setattr(torch.version, "cuda", None)
    run(2, no_cuda)

    def on_cpu(comm: Communicator) -> None:
        message = r"ipc requires a GPU for every worker, but worker 0 .*its tensors are on cpu"
        monkeypatch.setattr(OnCPU, "devices", ("cuda",))
        route = OnCPU(comm)
        with pytest.raises(UserError, match=message):
            route.connect(CPU)

    run(2, on_cpu)


def test_memory_that_cannot_be_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    def hidden(loan: Any, like: torch.Tensor) -> torch.Tensor:
        raise LookupError("GPU 5 is hidden from it")

    monkeypatch.setattr(accelerator, "lend", lambda vector: 0)
    monkeypatch.setattr(accelerator, "borrow", hidden)

    def work(comm: Communicator) -> None:
        message = (
            r"worker 0 cannot access the GPU memory of worker 1 \(GPU 5 is hidden from "
            r"it\)\. Make all of the host's GPUs visible to every worker with "
            "CUDA_VISIBLE_DEVICES, or use the exchange allreduce:fp32"
        )
        with pytest.raises(UserError, match=message):
            OnCPU(comm).allocate(7, torch.float32, CPU)

    run(2, work)
