"""Transfers of whole models: what is sent, in which pieces, and what worker 0 says about it."""

from __future__ import annotations

import re
import threading
from collections.abc import Sequence
from itertools import product
from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.checksums import checksum_of
from arignote.base.errors import LostWorkerError
from arignote.base.log import session_logger
from arignote.config.registry import RULES
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.array_replica import ArrayReplica
from arignote.replica.module_replica import ModuleReplica
from arignote.replica.torch_replica import TorchReplica, plain_vector
from arignote.rules import bulk, replaced

WHAT = "the test"


class Link:
    """Threads as workers, with a scripted clock that only the bytes of their vectors advance.

    Args:
        rates: bytes per second in each operation on a vector; the last one stays.
    """

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, workers: int, rates: Sequence[float] = (1e9,)
    ) -> None:
        self.comms = thread_comms(workers, timeout_seconds=20)
        self.sizes: list[int] = []
        """The bytes of each operation."""
        self.seconds = 0.0
        self.lines: list[str] = []
        self._rates = rates
        self._own = threading.local()
        monkeypatch.setattr(bulk, "monotonic", lambda: getattr(self._own, "seconds", 0.0))
        monkeypatch.setattr(session_logger, "warning", self.lines.append)
        for comm in self.comms:
            for name in ("broadcast_", "allreduce_"):
                setattr(comm, name, self._timed(comm, getattr(comm, name)))

    def _timed(self, comm: Any, operation: Any) -> Any:
        rates = iter(self._rates)

        def timed(vector: torch.Tensor, what: str) -> None:
            seconds = vector.nbytes / next(rates, self._rates[-1])
            if seconds > comm.timeout_seconds:
                raise LostWorkerError(f"{what} timed out")
            operation(vector, what)
            if comm.rank == 0:
                self.sizes.append(vector.nbytes)
                self.seconds += seconds
            self._own.seconds = getattr(self._own, "seconds", 0.0) + seconds

        return timed


def noise(seed: int, *shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def with_new_head(rank: int) -> nn.Module:
    """A backbone that is equal on all workers, and a head of 2 x 101 weights that is not."""
    module = nn.Sequential(nn.Linear(100, 100), nn.Linear(100, 2))
    for layer, seed in zip(module, (0, 1 + rank), strict=True):
        for parameter in layer.parameters():
            parameter.data.copy_(noise(seed, *parameter.shape))
    return module


def replica_of(kind: str, module: nn.Module, rule: Any) -> Any:
    allocate = rule.exchange.route.allocate
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    if kind == "trainer":
        return TorchReplica(module, optimizer, allocate=allocate)
    if kind == "arrays":
        module.params = [parameter.detach().numpy() for parameter in module.parameters()]
        return ArrayReplica(module, allocate=allocate)
    return ModuleReplica(
        module,
        [optimizer],
        allocate=allocate,
        gradients=rule.exchanges_gradients,
        weights=rule.exchanges_weights,
        in_place=rule._edits_in_place,
    )


NAMES = [entry.name.replace("two-level", "bsp/trickle") for entry in RULES]
STARTS = [*product(NAMES, ("trainer", "script")), ("local-sgd", "arrays")]


@pytest.mark.parametrize(("name", "kind"), STARTS)
def test_the_start_sends_only_a_new_head(
    name: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = Link(monkeypatch, 2)

    def work(comm: Any) -> int:
        spec = RuleSpec(name)
        rule = spec.type(spec.options, comm, open_exchange("shm", comm), Recorder())
        module = with_new_head(comm.rank)
        replica = replica_of(kind, module, rule)
        rule.start(replica)
        started = checksum_of(module.parameters())
        rule.finish(replica)
        return started

    assert run_threads(link.comms, work) == [checksum_of(with_new_head(0).parameters())] * 2
    # The head's weight and bias share one message.
    assert link.sizes == [2 * 101 * 4]
    assert link.lines == []


def test_tensors_of_any_layout_arrive_across_the_borders_of_pieces(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def tensors_of(rank: int) -> list[torch.Tensor]:
        return [
            noise(rank, 7) > 0,
            torch.tensor(rank + 5),
            noise(rank, 300, 200).t(),
            torch.empty(0, 3),
            nn.Parameter(noise(rank, 50_001).bfloat16()),
            noise(rank, 8, 30, 20, 20).to(memory_format=torch.channels_last),
            noise(rank, 100)[::3],
            noise(rank, 100)[::100],
            torch.view_as_complex(noise(rank, 9, 2)),
        ]

    def work(comm: Any) -> int:
        tensors = tensors_of(comm.rank)
        bulk.broadcast_(tensors, comm, WHAT)
        return checksum_of(tensors)

    link = Link(monkeypatch, 3)
    assert run_threads(link.comms, work) == [checksum_of(tensors_of(0))] * 3
    assert len(link.sizes) == 3


def broadcast_over(link: Link, elements: int) -> None:
    def work(comm: Any) -> bool:
        tensor = torch.full((elements,), comm.rank + 1, dtype=torch.uint8)
        bulk.broadcast_([tensor], comm, WHAT)
        return bool((tensor == 1).all())

    assert all(run_threads(link.comms, work))


def test_a_transfer_outlasts_the_timeout_on_a_link_that_gets_slower(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    link = Link(monkeypatch, 3, rates=[1e6] * 5 + [2e5] * 2 + [4e4])
    broadcast_over(link, 12_000_000)
    assert link.seconds > 5 * link.comms[0].timeout_seconds


def test_pieces_grow_on_a_fast_link_but_stay_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "_LARGEST_PIECE_BYTES", 2**21)
    link = Link(monkeypatch, 2)
    broadcast_over(link, 7_000_000)
    assert link.sizes[:-1] == [2**16, 2**18, 2**20, 2**21, 2**21]


def test_worker_0_reports_a_long_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    link = Link(monkeypatch, 3, rates=[1e5])
    broadcast_over(link, 13_000_000)
    first, *between, last = link.lines
    assert first == "the test: sent 0.3 of 13.0 MB, about 2 min left"
    # A line follows every 30 s.
    assert len(between) in (3, 4)
    assert all(re.fullmatch(r"the test: sent \S+ of 13.0 MB, about \d+ s left", x) for x in between)
    assert last == "the test: sent 13.0 MB in 2 min"


def test_a_transfer_of_some_seconds_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    link = Link(monkeypatch, 2, rates=[1e5])
    broadcast_over(link, 900_000)
    assert link.lines == []


def means_over(link: Link, seeds: Sequence[int | None], dtype: torch.dtype) -> list[torch.Tensor]:
    """Return the mean that each worker gets, if each has loaded the weights of its seed or none."""

    def work(comm: Any) -> torch.Tensor:
        module = nn.Linear(999, 200, dtype=dtype)
        replica = ModuleReplica(module, [], allocate=plain_vector, gradients=False, weights=True)
        seed = seeds[comm.rank]
        own = {}
        if seed is not None:
            own = replaced.read([noise(seed, 200_000).to(dtype)], replaced.parts_of(replica))
        means, _ = replaced.means_of(own, replica, comm)
        return torch.cat(list(means.values()))

    return run_threads(link.comms, work)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("seeds", [(None, 1, 1), (1, None, 2), (1, 2, 3)])
def test_the_mean_of_loaded_weights_outlasts_the_timeout(
    seeds: tuple[int | None, ...], dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = Link(monkeypatch, 3, rates=[2e4])
    for comm in link.comms:
        comm.uses_gloo = True
    wide = torch.promote_types(dtype, torch.float32)
    summands = [noise(seed, 200_000).to(dtype).to(wide) for seed in sorted(set(seeds) - {None})]
    expected = (sum(summands) / len(summands)).to(dtype)
    assert all(torch.equal(mean, expected) for mean in means_over(link, seeds, dtype))
    assert link.seconds > link.comms[0].timeout_seconds


def test_mpi_sums_three_different_values_tensor_by_tensor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its rounding depends on the length of the vector, which must not depend on timing."""
    link = Link(monkeypatch, 3)
    means_over(link, (1, 2, 3), torch.float32)
    assert link.sizes == [999 * 200 * 4, 200 * 4]
