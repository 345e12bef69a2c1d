"""Exchanging buckets while backward runs gives the same bits as one exchange after it."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from concurrent.futures import Future
from itertools import accumulate
from typing import Any

import pytest
import torch
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import LostWorkerError, UserError
from arignote.config.rule_spec import RuleSpec
from arignote.exchange import by_link
from arignote.exchange.exchange import open_exchange
from arignote.exchange.overlap import BackgroundExchange, buckets_of
from arignote.recorder.phases import Recorder
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import StepInput
from arignote.rules.bsp import BSP


@pytest.mark.parametrize(
    ("least", "vectors", "borders"),
    [
        # From the last parameter on.
        (10, [(4, 4, 4, 4)], [(0, 4, 16), (0, 0, 4)]),
        (8, [(4, 4, 4, 4)], [(0, 8, 16), (0, 0, 8)]),
        (99, [(4, 4, 4)], [(0, 0, 12)]),
        # A large tensor stays whole.
        (10, [(3, 50, 2)], [(0, 3, 55), (0, 0, 3)]),
        (6, [(4, 4), (8,), (1,)], [(0, 0, 8), (1, 0, 8), (2, 0, 1)]),
        (6, [], []),
    ],
)
def test_buckets_are_cut_at_parameters(least: int, vectors: Any, borders: Any) -> None:
    buckets = buckets_of([[torch.Size([n]) for n in sizes] for sizes in vectors], least)
    assert [(b.vector, b.start, b.stop) for b in buckets] == borders
    for number, sizes in enumerate(vectors):
        starts = {0, *accumulate(sizes[:-1])}
        assert set().union(*(b.members for b in buckets if b.vector == number)) == starts


class Net(nn.Module):
    """A shared weight, a frozen one, one that only some workers use; about 6,000 elements."""

    def __init__(self) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(7)
        self.first = nn.Linear(11, 37)
        self.second = nn.Linear(37, 37)
        self.third = nn.Linear(37, 37)
        self.third.weight = self.second.weight
        self.third.register_parameter("empty", nn.Parameter(torch.zeros(0)))
        self.sometimes = nn.Linear(37, 37)
        self.never = nn.Parameter(torch.ones(19))
        self.frozen = nn.Parameter(torch.full((37,), 1.5), requires_grad=False)
        self.gain = nn.Parameter(torch.tensor(0.9))
        self.last = nn.Linear(37, 53)
        self.double_ = nn.Linear(53, 29, dtype=torch.float64)
        with torch.no_grad():
            for parameter in self.parameters():
                if parameter.requires_grad and parameter.ndim:
                    value = torch.randn(parameter.shape, generator=generator)
                    parameter.copy_(value / parameter.shape[-1] ** 0.5)

    def forward(self, x: torch.Tensor, detour: bool) -> torch.Tensor:
        hidden = torch.tanh(self.second(torch.tanh(self.first(x)))) * self.frozen
        if detour:
            hidden = torch.tanh(self.sometimes(hidden))
        hidden = torch.tanh(self.third(hidden)) * self.gain
        return self.double_(self.last(hidden).double()) + self.third.empty.sum()


@pytest.fixture
def small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(by_link, "BUCKET", 900)


def make(
    comm: Any, option: str, exchange: str, module: Callable[[], nn.Module] = Net
) -> tuple[BSP, TorchReplica]:
    opened = open_exchange(exchange, comm)
    options = RuleSpec(f"bsp:sharded=off,overlap={option}").options
    rule = BSP(options, comm, opened, Recorder())
    net = module()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9)
    replica = TorchReplica(net, optimizer, allocate=opened.route.allocate)
    rule.start(replica)
    return rule, replica


def samples_of(rank: int, step: int) -> int:
    """Each worker has another number of samples, and at step 2 one has none."""
    return 0 if (step, rank) == (2, 1) else 1 + (step + 2 * rank) % 4


def backward(replica: TorchReplica, rank: int, step: int, samples: int, part: int = 0) -> None:
    generator = torch.Generator().manual_seed(1000 * step + 10 * rank + part)
    inputs = torch.randn(samples, 11, generator=generator)
    replica.module(inputs, detour=(step + rank) % 3 == 0).square().mean().backward()


def one_step(rule: BSP, replica: TorchReplica, step: int, begins: str = "always") -> None:
    rank = rule.comm.rank
    samples = samples_of(rank, step)
    replica.zero_grad()
    if begins == "accumulate":
        for part in (1, 2):
            if samples:
                backward(replica, rank, step, samples, part)
    # Some workers call begin, others do not: their buckets still match.
    if begins in ("always", "accumulate") or (begins == "some" and rank % 2):
        replica.own_passes.begin(samples)
    if samples:
        backward(replica, rank, step, samples)
    rule.step(replica, StepInput(samples=samples))


def tensors(replica: TorchReplica) -> list[torch.Tensor]:
    return [vector.clone() for vector in (*replica.parameters, *replica.gradients)]


def same(a: list[torch.Tensor], b: list[torch.Tensor]) -> bool:
    return all(torch.equal(x, y) for x, y in zip(a, b, strict=True))


def run(
    workers: int,
    option: str,
    exchange: str,
    steps: int = 5,
    begins: str = "always",
    module: Callable[[], nn.Module] = Net,
) -> list[tuple[list[torch.Tensor], int]]:
    """Weights, gradients and bytes on the wire of each worker."""

    def work(comm: Any) -> tuple[list[torch.Tensor], int]:
        rule, replica = make(comm, option, exchange, module)
        assert (rule._update.overlap is not None) == (option == "on" and workers > 1)
        for step in range(steps):
            one_step(rule, replica, step, begins)
        rule.finish(replica)
        return tensors(replica), rule.recorder.wire_bytes

    return run_threads(thread_comms(workers), work, in_turns=True)


@pytest.mark.parametrize(
    ("exchange", "workers", "begins"),
    [
        *(("asa", 3, begins) for begins in ("always", "accumulate", "never", "some")),
        ("asa", 1, "always"),
        ("allreduce", 2, "some"),
        ("shm", 4, "some"),
    ],
)
@pytest.mark.usefixtures("small_buckets")
def test_results_are_those_without_overlap(exchange: str, workers: int, begins: str) -> None:
    on, off = (run(workers, option, exchange, begins=begins) for option in ("on", "off"))
    for ours, theirs in zip(on, off, strict=True):
        assert same(ours[0], theirs[0])
    assert all(same(ours[:2], on[0][0][:2]) for ours, _ in on)
    if exchange != "allreduce":
        assert sum(sent for _, sent in on) == sum(sent for _, sent in off)


@pytest.mark.parametrize("exchange", ["asa", "shm"])
@pytest.mark.usefixtures("small_buckets")
def test_auto_overlaps_between_hosts_only(exchange: str) -> None:
    def overlaps(comm: Any) -> bool:
        rule, replica = make(comm, "auto", exchange)
        rule.finish(replica)
        return rule._update.overlap is not None

    assert run_threads(thread_comms(2), overlaps) == [False, False]
    if exchange == "asa":
        assert run_threads(thread_comms(2, hosts=["a", "b"]), overlaps) == [True, True]


@pytest.mark.parametrize(("option", "when"), [("auto", "after"), ("on", "during")])
def test_a_single_bucket_only_gets_a_thread_on_request(option: str, when: str) -> None:
    def work(comm: Any) -> None:
        rule, replica = make(comm, option, "asa", lambda: nn.Linear(3, 2))
        rule.finish(replica)
        assert f"exchanged {when} the backward pass" in rule.exchange.report["update"]

    run_threads(thread_comms(2, hosts=["a", "b"]), work)


def test_small_buckets_on_a_slow_link_only_for_routes_that_follow_it() -> None:
    def work(comm: Any) -> None:
        for exchange, overlaps in (("auto", True), ("asa", False)):
            layers = nn.Conv1d(200, 200, 1), nn.Conv1d(200, 200, 1)
            rule, replica = make(comm, "auto", exchange, lambda both=layers: nn.Sequential(*both))
            rule.finish(replica)
            assert (rule._update.overlap is not None) == overlaps

    run_threads(thread_comms(2, hosts=["a", "b"]), work)


def test_an_mpi_of_one_thread_cannot_overlap() -> None:
    def work(comm: Any) -> None:
        comm.thread_multiple = False
        rule, replica = make(comm, "auto", "asa")
        assert rule._update.overlap is None
        rule.finish(replica)
        with pytest.raises(UserError) as caught:
            make(comm, "on", "asa")
        assert str(caught.value) == (
            "bsp:overlap=on cannot be used because threads only supports one thread. Set "
            "overlap=auto instead."
        )
        with pytest.raises(
            UserError, match=r"^bsp:delay=1 needs a background thread, but threads only "
        ):
            make(comm, "auto,delay=1", "asa")

    run_threads(thread_comms(2, hosts=["a", "b"]), work)


def exchange_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "exchange"]


def test_finish_ends_the_thread(wait_until: Any) -> None:
    before = len(exchange_threads())
    during = []

    def work(comm: Any) -> None:
        rule, replica = make(comm, "on", "asa")
        one_step(rule, replica, 0)
        comm.synchronize("the count")
        during.append(len(exchange_threads()) - before)
        comm.synchronize("the count")
        rule.finish(replica)

    run_threads(thread_comms(2), work)
    assert during == [2, 2]
    wait_until(lambda: len(exchange_threads()) == before, "a thread of the overlap is left")


@pytest.mark.parametrize(
    ("begins", "backwards", "samples", "message"),
    [
        (2, 0, 4, r"begin\(samples\) was called twice in one step\. .* before the last backward"),
        (
            1,
            2,
            4,
            r"backward\(\) ran twice after begin\(samples\)\. Call begin only before the last",
        ),
        (
            1,
            1,
            3,
            r"step\(\) was called with samples=3, but begin\(\) .* samples=4\. Pass the same "
            "number to both",
        ),
    ],
)
@pytest.mark.usefixtures("small_buckets")
def test_wrong_calls(begins: int, backwards: int, samples: int, message: str) -> None:
    def work(comm: Any) -> None:
        rule, replica = make(comm, "on", "asa")
        one_step(rule, replica, 0)
        replica.zero_grad()
        comm.synchronize("the wrong call")
        # The workers may start unequal numbers of exchanges, so the last ones time out.
        comm.timeout_seconds = 0.5
        with pytest.raises(UserError, match=message):
            for _ in range(begins):
                replica.own_passes.begin(4)
            for step in range(backwards):
                backward(replica, comm.rank, step, 4)
            rule.step(replica, StepInput(samples=samples))
        assert rule._update.overlap is not None
        rule._update.overlap.close()

    run_threads(thread_comms(2), work)


def quiet(thread: threading.Thread) -> None:
    thread.join(WAIT_SECONDS)
    assert not thread.is_alive()


@pytest.mark.usefixtures("small_buckets")
def test_a_worker_lost_in_the_exchange_is_named() -> None:
    def work(comm: Any) -> str:
        rule, replica = make(comm, "on", "asa")
        one_step(rule, replica, 0)
        comm.timeout_seconds = 0.4
        if comm.rank == 1:
            # Synchronizes in step 2, and dies before its exchange.
            rule.synchronize(StepInput(samples=samples_of(1, 1)))
            return "dead"
        before = [vector.clone() for vector in replica.parameters]
        with pytest.raises(LostWorkerError) as caught:
            one_step(rule, replica, 1)
        assert same(before, list(replica.parameters))
        assert rule._update.overlap is not None
        quiet(rule._update.overlap._background._thread)
        return str(caught.value)

    messages = run_threads(thread_comms(3), work)
    for message in messages[::2]:
        assert message == "worker 1 did not reach the gradient exchange of step 2 within 0.4 s"


@pytest.mark.usefixtures("small_buckets")
def test_a_worker_that_ends_its_loop_while_others_have_begun() -> None:
    def work(comm: Any) -> str:
        rule, replica = make(comm, "on", "asa")
        one_step(rule, replica, 0)
        comm.timeout_seconds = 0.4
        try:
            if comm.rank != 1:
                one_step(rule, replica, 1)
            rule.finish(replica)
        except UserError as error:
            return str(error)
        finally:
            assert rule._update.overlap is not None
            rule._update.overlap._background._thread.stop()
            quiet(rule._update.overlap._background._thread)
        return "nothing"

    for message in run_threads(thread_comms(3), work):
        assert message.startswith(
            "1 of 3 workers left the training loop while the others are still at step 2"
        )


def test_an_error_in_the_thread_is_raised_where_it_is_awaited() -> None:
    def work(comm: Any) -> None:
        background = BackgroundExchange(open_exchange("shm", comm))
        if comm.rank:
            # The deadline of a job that never ends.
            comm.timeout_seconds = -30.0
            with pytest.raises(
                LostWorkerError, match="timed out waiting for a background gradient exchange"
            ):
                background.wait(Future())
            return

        def fails(exchange: Any) -> int:
            raise LostWorkerError("worker 1 did not respond")

        with pytest.raises(LostWorkerError, match="worker 1 did not respond"):
            background.wait(background.start(fails))

    run_threads(thread_comms(2), work)


LOSSY = ["asa:onebit", "asa:powersgd,rank=2", "asa:int8", "asa:topk,k=0.2"]


def dense() -> nn.Module:
    """float32 only, without branches: 4,865 elements."""
    generator = torch.Generator().manual_seed(2)
    module = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 56), nn.Linear(56, 1))
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.copy_(0.1 * torch.randn(parameter.shape, generator=generator))
    return module


def regress(rule: BSP, replica: TorchReplica, step: int) -> float:
    """A step of least squares; its loss."""
    generator = torch.Generator().manual_seed(100 * step + rule.comm.rank)
    inputs = torch.randn(16, 16, generator=generator)
    replica.zero_grad()
    replica.own_passes.begin(16)
    loss = (replica.module(inputs)[:, 0] - inputs.mean(1)).square().mean()
    loss.backward()
    rule.step(replica, StepInput(samples=16, loss=float(loss.detach())))
    return float(loss.detach())


@pytest.mark.parametrize("exchange", LOSSY)
@pytest.mark.usefixtures("small_buckets")
def test_save_and_resume_equals_going_on(exchange: str) -> None:
    def work(comm: Any, stop_after: int) -> list[torch.Tensor]:
        rule, replica = make(comm, "on", exchange, dense)
        for step in range(8):
            if step == stop_after:
                kept = copy.deepcopy(
                    (rule.state_dict(), replica.optimizer_state(), replica.named_tensors())
                )
                # The old run continues too, and must not change the saved state.
                old_rule, old_replica = rule, replica
                rule, replica = make(comm, "on", exchange, dense)
                replica.load_named_tensors(kept[2])
                replica.load_optimizer_state(kept[1])
                rule.load_state_dict(kept[0])
                regress(old_rule, old_replica, step)
                old_rule.finish(old_replica)
            regress(rule, replica, step)
        rule.finish(replica)
        return list(replica.parameters)

    straight, resumed = (
        run_threads(thread_comms(3), lambda comm, stop=stop: work(comm, stop)) for stop in (-1, 4)
    )
    assert all(same(a, b) for a, b in zip(straight, resumed, strict=True))
