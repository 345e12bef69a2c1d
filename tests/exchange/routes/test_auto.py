"""auto: the best route for the placement of the workers, the same one on all of them."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.comm.base import LinkRate
from arignote.exchange.by_link import GPU_BUCKET
from arignote.exchange.exchange import open_exchange
from arignote.exchange.routes import allreduce
from arignote.exchange.routes.hier import Hierarchical
from arignote.exchange.routes.shm import SharedMemory


def opened(hosts: str, device: str = "cpu") -> tuple[str, dict[str, str]]:
    """The chosen route of workers on these hosts, and why others were refused."""

    def work(comm: Any) -> tuple[str, dict[str, str]]:
        exchange = open_exchange("auto", comm, torch.device(device))
        exchange.close()
        return exchange.route.name, exchange.report.get("refused", {})

    first, *others = run_threads(thread_comms(len(hosts), hosts=list(hosts)), work)
    assert all(other == first for other in others)
    return first


@pytest.mark.parametrize(
    ("hosts", "name"),
    [("a", "shm"), ("aaa", "shm"), ("ab", "ring"), ("abc", "ring"), ("aab", "hier")],
)
def test_choice_by_placement(hosts: str, name: str) -> None:
    assert opened(hosts) == (name, {})


@pytest.mark.parametrize(
    ("hosts", "route", "method", "fallback"),
    [("aa", SharedMemory, "allocate", "asa"), ("aab", Hierarchical, "__init__", "ring")],
)
def test_a_route_that_cannot_serve_is_reported(
    hosts: str, route: Any, method: str, fallback: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(self: Any, *arguments: Any) -> None:
        raise UserError("worker 1 cannot share memory with worker 0")

    monkeypatch.setattr(route, method, refuse)
    assert opened(hosts) == (fallback, {route.name: "worker 1 cannot share memory with worker 0"})


@pytest.mark.parametrize(("aware", "name"), [(True, "allreduce"), (False, "asa")])
def test_a_cuda_aware_mpi_is_used(aware: bool, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(allreduce, "ACCELERATOR", "meta")
    monkeypatch.setattr(allreduce.accelerator, "is_gpu", lambda device: True)
    monkeypatch.setattr(allreduce, "cuda_aware", lambda: aware)
    chosen, refused = opened("aa", "meta")
    assert chosen == name
    assert refused.get("allreduce") == (None if aware else "MPI is not CUDA-aware")
    # This machine has none of the GPUs that these need.
    assert {"nccl", "ipc"} <= set(refused)


@pytest.mark.parametrize("source", ["measured", "set"])
def test_gpus_without_nccl_take_the_ring_and_large_buckets_between_hosts(
    monkeypatch: pytest.MonkeyPatch, source: Any
) -> None:
    monkeypatch.setattr(allreduce.accelerator, "is_gpu", lambda device: True)
    monkeypatch.setattr(allreduce, "cuda_aware", lambda: False)

    def work(comm: Any) -> None:
        comm.link_rate = LinkRate(10, source)
        exchange = open_exchange("auto", comm, torch.device("meta"))
        assert (exchange.name, exchange.bucket_elements) == ("ring:fp32", GPU_BUCKET)
        # A run of an earlier release has no rate, and must go on summing by rank.
        assert exchange.resume_link(0, same_workers=True)
        assert (exchange.name, exchange.bucket_elements) == ("asa:fp32", 1 << 20)
        named = open_exchange("ring", comm, torch.device("meta"))
        assert (named.link.mbit, named.bucket_elements) == (0, 1 << 20)

    run_threads(thread_comms(3, hosts="aab"), work)
