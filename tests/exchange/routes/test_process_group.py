"""Process groups of torch.distributed without any settings, by gloo; what nccl refuses."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms

from arignote.base import accelerator
from arignote.base.errors import LostWorkerError, UserError
from arignote.base.internals.nccl import set_timeout
from arignote.base.network import interface_of
from arignote.comm.base import Communicator
from arignote.config.registry import CODECS
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.exchange import Exchange
from arignote.exchange.routes import rendezvous
from arignote.exchange.routes.nccl import NCCL, dist
from arignote.exchange.routes.rendezvous import addresses, open_store

CPU = torch.device("cpu")


class OnCPU(NCCL):
    """NCCL's own steps, on CPUs."""

    devices = ("cpu",)


class Gloo(NCCL):
    """The same collectives by gloo."""

    name = "gloo"
    devices = ("cpu",)

    def _check_library(self) -> None:
        pass

    def _check(self, device: torch.device) -> None:
        pass

    def _check_network(self) -> str:
        return ""

    def _open(self, store: Any, address: str, device: torch.device) -> Any:
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=address)]
        options._timeout = timedelta(seconds=self.comm.timeout_seconds)
        return dist.ProcessGroupGloo(store, self.comm.rank, self.comm.size, options)


def run(hosts: str, work: Callable[[Communicator], Any]) -> list[Any]:
    return run_threads(thread_comms(len(hosts), hosts=list(hosts)), work)


def noise(elements: int, seed: int) -> torch.Tensor:
    return torch.randn(elements, generator=torch.Generator().manual_seed(seed))


OPEN_BACKEND = "arignote.exchange.routes.nccl.open_backend"


def open_gloo(store: Any, rank: int, size: int, seconds: float, device: torch.device) -> Any:
    return dist.ProcessGroupGloo(store, rank, size, timedelta(seconds=seconds))


@pytest.fixture
def fake_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine that has CUDA and NCCL, as far as the routes ask; gloo does NCCL's work."""
    monkeypatch.setattr(torch.version, "cuda", "12.8")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(OPEN_BACKEND, open_gloo)
    monkeypatch.setattr(accelerator, "nccl_version", lambda: "2.27.3")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "lo")
    count = iter(range(100))
    monkeypatch.setattr(accelerator, "identity", lambda device: f"GPU-{next(count)}")


@pytest.mark.parametrize("hosts", ["a", "aa", "aabb"])
def test_mean(hosts: str) -> None:
    workers = len(hosts)

    def work(comm: Communicator) -> None:
        exchange = Exchange(Gloo(comm), FP32())
        for elements in (0, 1, 7, 4096, 300_007):
            vector = exchange.route.allocate(elements, torch.float32, CPU)
            assert torch.equal(vector, torch.zeros(elements))
            for turn in range(2):
                vector.copy_(noise(elements, comm.rank + turn))
                sent = exchange.mean_(vector, what="a test")
                assert sent == 2 * (workers - 1) * 4 * elements // workers
                expected = sum(noise(elements, rank + turn) for rank in range(workers)) / workers
                assert torch.allclose(vector, expected, atol=1e-6)
        assert not dist.is_initialized()
        exchange.route.close()
        exchange.route.close()

    run(hosts, work)


@pytest.mark.parametrize(("codec", "bound"), [("fp16", 2e-3), ("bf16", 2e-2)])
def test_vectors_are_sent_in_half_precision(codec: str, bound: float) -> None:
    def work(comm: Communicator) -> torch.Tensor:
        exchange = Exchange(Gloo(comm), CODECS.load(codec)())
        vector = noise(1001, comm.rank)
        # A sum of float16 would be infinite here, their mean is not.
        vector[0] = 60_000.0
        assert exchange.mean_(vector, what="a test") == 2 * 2 * 2 * 1001 // 3
        exchange.route.close()
        return vector

    for vector in run("aaa", work):
        assert vector[0] == pytest.approx(60_000, rel=bound)
        expected = sum(noise(1001, rank) for rank in range(3)) / 3
        assert (vector - expected)[1:].abs().max() < 4 * bound


@pytest.mark.parametrize("elements", [1, 7, 3000, 3001])
def test_shards(elements: int) -> None:
    def work(comm: Communicator) -> None:
        route = Gloo(comm)
        vector = route.allocate(elements, torch.float32, CPU)
        vector.copy_(noise(elements, comm.rank))
        own = route.own_slice(elements)
        sent = route.reduce_scatter_(vector, "a test")
        expected = sum(noise(elements, rank) for rank in range(3)) / 3
        assert torch.allclose(vector[own], expected[own], atol=1e-6)
        sent += route.all_gather_(vector, "a test")
        assert torch.allclose(vector, expected, atol=1e-6)
        assert sent == 2 * 2 * 4 * -(-elements // 3)
        slices = comm.allgather_object([own.start, own.stop], "a test")
        assert [start for start, _ in slices] == [0, *(stop for _, stop in slices[:-1])]
        assert slices[-1][1] == elements
        route.close()

    run("aaa", work)


def test_a_worker_that_does_not_come() -> None:
    expired = threading.Event()

    def work(comm: Communicator) -> None:
        route = Gloo(comm)
        route.connect(CPU)
        set_timeout(route._group_on(CPU), timedelta(seconds=1))
        vector = torch.zeros(7)
        if comm.rank == 1:
            expired.wait(WAIT_SECONDS)
            return
        with pytest.raises(LostWorkerError, match=r"^gloo: a test failed: .*Timed out"):
            Exchange(route, FP32()).mean_(vector, what="a test")
        expired.set()

    run("aa", work)


def test_the_store_listens_on_one_address() -> None:
    def work(comm: Communicator) -> None:
        store, _ = open_store(comm, "a test")
        tables = [Path("/proc/net", name).read_text().splitlines()[1:] for name in ("tcp", "tcp6")]
        listening = [line.split()[1] for table in tables for line in table if " 0A " in line]
        own = [place for place in listening if place.endswith(f":{store.port:04X}")]
        assert own == [f"0100007F:{store.port:04X}"]
        comm.synchronize("a test")

    run("aa", work)


def test_the_store_goes_away() -> None:
    def work(comm: Communicator) -> None:
        route = Gloo(comm)
        route.connect(CPU)
        port = route._store.port
        socket.create_connection(("127.0.0.1", port), 1).close()
        route.close()
        comm.synchronize("a test")
        with pytest.raises(OSError, match="refused"):
            socket.create_connection(("127.0.0.1", port), 1)

    run("aa", work)


def test_addresses_between_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    def work(comm: Communicator) -> str:
        store, own = open_store(comm, "a test")
        store.set(str(comm.rank), "here")
        assert [store.get(str(rank)) for rank in range(3)] == [b"here"] * 3
        comm.synchronize("a test")
        return own

    # The first one answers nowhere.
    monkeypatch.setattr(rendezvous, "addresses", lambda: ["255.255.255.255", "127.0.0.1"])
    assert run("abb", work) == ["127.0.0.1"] * 3
    monkeypatch.setattr(rendezvous, "_reach", lambda candidates: ([], ""))
    refusal = (
        r"a test cannot start, because worker 1 \(host b, pid \d+\) cannot reach worker 0 at "
        r"any of its addresses \(.*127.0.0.1 port \d+\)\. Allow these .* firewall, or pass "
        "--exchange asa:fp32"
    )

    def refused(comm: Communicator) -> None:
        with pytest.raises(UserError, match=refusal):
            open_store(comm, "a test")

    run("abb", refused)


def test_nccl_without_cuda(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(message: str, hosts: str) -> None:
        def work(comm: Communicator) -> None:
            with pytest.raises(UserError, match=message):
                NCCL(comm)

        run(hosts, work)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    # The reason depends on the build of torch and on the machine's driver.
    monkeypatch.setattr("arignote.base.accelerator.why_no_gpu", lambda reason: "the reason")
    needs = (
        r"nccl requires a GPU for every worker, but worker 0 \(host a, pid \d+\) does not have "
        r"one \("
    )
    refused(needs + r"the reason\)\. On CPUs, use shm:fp32", "aa")
    refused(needs + r"the reason\)\. On CPUs, use asa:fp32", "ab")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: False)
    refused(r"PyTorch on worker 0 .* was built without NCCL. Use the exchange allreduce:fp32", "aa")


@pytest.mark.usefixtures("fake_nccl")
def test_nccl_refuses_workers_on_cpus() -> None:
    message = (
        r"nccl requires a GPU for every worker, but worker 0 .*its tensors are on cpu.* shm:fp32"
    )

    def work(comm: Communicator) -> None:
        route = NCCL(comm)
        with pytest.raises(UserError, match=message):
            route.connect(CPU)

    run("aa", work)


@pytest.mark.usefixtures("fake_nccl")
def test_nccl_refuses_two_workers_on_one_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accelerator, "identity", lambda device: "GPU-1")
    message = (
        r"two workers on the same GPU, but workers 1 and 2 both use GPU-1 of host b. Use the "
        "exchange ipc:fp32 or"
    )

    def work(comm: Communicator) -> None:
        with pytest.raises(UserError, match=message):
            OnCPU(comm).connect(CPU)

    run("abb", work)


@pytest.mark.usefixtures("fake_nccl")
@pytest.mark.parametrize("hosts", ["aa", "aba"])
def test_nccl_steps(hosts: str) -> None:
    def work(comm: Communicator) -> torch.Tensor:
        exchange = Exchange(OnCPU(comm), FP32())
        vector = exchange.route.allocate(1001, torch.float32, CPU)
        vector.copy_(noise(1001, comm.rank))
        exchange.mean_(vector, weight=1.0, what="a test")
        exchange.route.close()
        return vector

    expected = sum(noise(1001, rank) for rank in range(len(hosts))) / len(hosts)
    for vector in run(hosts, work):
        assert torch.allclose(vector, expected, atol=1e-6)


@pytest.mark.usefixtures("fake_nccl")
def test_nccl_chooses_its_interface_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    heard = []
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)

    def group(*arguments: Any) -> Any:
        heard.append(os.environ.get("NCCL_SOCKET_IFNAME"))
        return open_gloo(*arguments)

    monkeypatch.setattr(OPEN_BACKEND, group)

    def work(comm: Communicator) -> None:
        route = OnCPU(comm)
        route.connect(CPU)
        route.close()

    run("ab", work)
    assert heard == [None, None]


def test_the_interface_of_an_address() -> None:
    assert interface_of("127.0.0.1") == "lo"
    assert all(interface_of(address) not in ("", "lo") for address in addresses())
    assert interface_of("192.0.2.1") == ""
