"""BSP against a NumPy reference: all schemes, unequal batches, batch-norm statistics."""

from __future__ import annotations

import copy
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.array_replica import ArrayReplica
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import StepInput
from arignote.rules.bsp import BSP

RATE, MOMENTUM = 0.05, 0.9


def make(
    scheme: str, comm: Any, module: nn.Module, exchange: str = "auto"
) -> tuple[BSP, TorchReplica]:
    options = RuleSpec(f"bsp:scheme={scheme}").options
    way = open_exchange(exchange, comm)
    rule = BSP(options, comm, way, Recorder())
    optimizer = torch.optim.SGD(module.parameters(), lr=RATE, momentum=MOMENTUM)
    return rule, TorchReplica(module, optimizer, allocate=way.route.allocate)


def gradient(x: Any, rank: int, step: int, samples: int) -> Any:
    """Of mean_k (x . a_k)^2 / 2 over this worker's samples a_k, in NumPy."""
    rows = np.random.default_rng((rank, step)).standard_normal((samples, 3))
    return rows.T @ (rows @ x) / samples


def reference(scheme: str, counts: list[int], steps: int) -> Any:
    """The formulas of rules/bsp in NumPy, from x = (1, 1, 1)."""
    workers = len(counts)
    x = [np.ones(3) for _ in range(workers)]
    v = [np.zeros(3) for _ in range(workers)]
    share = np.array(counts) / sum(counts)
    late = None
    # With a delay, one more update uses up the last gradient.
    for step in range(steps + ("delay" in scheme)):
        g = [
            gradient(x[i], i, step, counts[i]) if counts[i] else np.zeros(3) for i in range(workers)
        ]
        if scheme != "weights":
            mean = sum(s * gi for s, gi in zip(share, g, strict=True))
            if "delay" in scheme:
                mean, late = late, mean
                if mean is None:
                    continue
            g = [mean] * workers
        v = [MOMENTUM * vi + gi for vi, gi in zip(v, g, strict=True)]
        x = [xi - RATE * vi for xi, vi in zip(x, v, strict=True)]
        if scheme == "weights":
            mean = sum(s * xi for s, xi in zip(share, x, strict=True))
            x = [mean.copy() for _ in range(workers)]
    return x[0]


@pytest.mark.parametrize("scheme", ["gradient", "weights", "gradient,delay=1"])
@pytest.mark.parametrize("counts", [[4], [4, 4], [5, 2, 1], [3, 0, 4, 1]], ids=str)
def test_against_numpy(scheme: str, counts: list[int]) -> None:
    def work(comm: Any) -> Any:
        module = nn.Linear(3, 1, bias=False, dtype=torch.float64)
        nn.init.ones_(module.weight)
        rule, replica = make(scheme, comm, module)
        rule.start(replica)
        for step in range(12):
            replica.gradients[0].zero_()
            samples = counts[comm.rank]
            if samples:
                x = module.weight.detach().numpy()[0]
                replica.gradients[0].copy_(torch.from_numpy(gradient(x, comm.rank, step, samples)))
            result = rule.step(replica, StepInput(samples=samples))
            assert result.samples == sum(counts)
        rule.flush(replica)
        rule.finish(replica)
        return module.weight.detach().numpy()[0]

    for x in run_threads(thread_comms(len(counts)), work):
        np.testing.assert_allclose(x, reference(scheme, counts, 12), rtol=1e-12)


def test_another_number_of_workers_applies_the_delayed_gradient() -> None:
    def work(comm: Any) -> Any:
        module = nn.Linear(3, 1)
        rule, replica = make("gradient,delay=1", comm, module)
        rule.start(replica)
        if comm.size == 1:
            module.weight.data.copy_(before)
            rule.merge_state_dicts(states)
        else:
            replica.gradients[0].fill_(1.0 + comm.rank)
            rule.step(replica, StepInput(samples=1))
        state, start = copy.deepcopy(rule.state_dict()), module.weight.detach().clone()
        rule.flush(replica)
        rule.finish(replica)
        return state, start, start - module.weight.detach()

    states, (before, _), changes = zip(*run_threads(thread_comms(2), work), strict=True)
    ((_, _, change),) = run_threads(thread_comms(1), work)
    assert torch.equal(change, changes[0])
    assert change.flatten().tolist() == pytest.approx([1.5 * RATE] * 3)


@pytest.mark.parametrize("exchange", ["shm", "asa", "hier", "allreduce", "asa:fp16"])
def test_unequal_batches_weigh_the_weights_and_never_rescale_them(exchange: str) -> None:
    counts, own = np.array([5, 2, 1]), np.array([1.0, 3.0, -4.0])

    def work(comm: Any) -> list[float]:
        module = nn.Linear(2, 1, bias=False)
        rule, replica = make("weights", comm, module, exchange)
        rule.start(replica)
        nn.init.constant_(module.weight, own[comm.rank])
        after = []
        for _ in range(3):
            # The gradient is zero: only the exchange changes anything.
            rule.step(replica, StepInput(samples=counts[comm.rank]))
            after.append(float(module.weight.detach()[0, 0]))
        return after

    mean = (counts * own).sum() / counts.sum()
    near = 2e-3 if exchange == "asa:fp16" else 1e-6
    for after in run_threads(thread_comms(3), work):
        assert after == pytest.approx([mean] * 3, rel=near)


def test_parameters_in_another_order_are_refused() -> None:
    """Their vectors have the same length."""

    def work(comm: Any) -> None:
        widths = [(2, 3), (3, 2)][comm.rank]
        rule, replica = make("weights", comm, nn.Linear(*widths, bias=False), "asa:fp32")
        with pytest.raises(
            UserError, match="worker 1 and worker 0 have parameters that differ in shape or order"
        ):
            rule.start(replica)

    run_threads(thread_comms(2), work)


def test_mean_loss_is_that_of_all_samples() -> None:
    def work(comm: Any) -> float:
        rule, replica = make("gradient", comm, nn.Linear(2, 1))
        rule.start(replica)
        replica.zero_grad()
        step_input = StepInput(samples=[1, 3][comm.rank], loss=[8.0, 4.0][comm.rank])
        return rule.step(replica, step_input).loss

    assert run_threads(thread_comms(2), work) == [5.0, 5.0]


def test_consensus_averages_batch_norm_statistics_and_puts_them_back() -> None:
    def work(comm: Any) -> tuple[float, float]:
        module = nn.BatchNorm1d(2)
        rule, replica = make("gradient", comm, module)
        rule.start(replica)
        module.running_mean.fill_(float(comm.rank))
        with rule.consensus(replica):
            inside = float(module.running_mean[0])
        return inside, float(module.running_mean[0])

    assert run_threads(thread_comms(3), work) == [(1.0, 0.0), (1.0, 1.0), (1.0, 2.0)]


def test_seconds_and_bytes_are_booked() -> None:
    def work(comm: Any) -> Recorder:
        rule, replica = make("gradient", comm, nn.Linear(9, 1), "allreduce")
        rule.start(replica)
        rule.recorder.start()
        for _ in range(3):
            rule.step(replica, StepInput(samples=1))
        return rule.recorder

    for recorder in run_threads(thread_comms(2), work):
        # 2 (p-1)/p * 10 elements * 4 bytes, three times.
        assert recorder.wire_bytes == 3 * 40
        assert all(recorder.seconds[phase] > 0 for phase in ("calc", "comm", "sync"))


@pytest.mark.parametrize(
    ("rule", "exchange", "message"),
    [
        ("bsp", "asa", None),
        (
            "bsp:scheme=gradient",
            "asa",
            r"does not expose its gradients.*pass --rule bsp:scheme=weights",
        ),
        ("bsp:sharded=on", "asa", r"does not expose its gradients.*pass --rule bsp:scheme=weights"),
        (
            "bsp",
            "asa:onebit",
            r"onebit only supports .*does not expose its gradients.* --exchange asa:fp16",
        ),
    ],
)
def test_model_without_gradients(rule: str, exchange: str, message: str | None) -> None:
    def work(comm: Any) -> list[float]:
        model = SimpleNamespace(params=[np.full(2, float(comm.rank))])
        opened = open_exchange(exchange, comm)
        replica = ArrayReplica(model, allocate=opened.route.allocate)
        bsp = BSP(RuleSpec(rule).options, comm, opened, Recorder())
        bsp.start(replica)
        model.params[0] += comm.rank
        bsp.step(replica, StepInput(samples=1))
        return list(model.params[0])

    if message is None:
        assert run_threads(thread_comms(2), work) == [[0.5, 0.5]] * 2
    else:
        with pytest.raises(UserError, match=message):
            run_threads(thread_comms(2), work)
