"""A small problem for rules: each worker is pulled toward vectors around 1, step by step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.comm.serial import SerialCommunicator
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import Rule, StepInput

RATE = 0.1
FIRST = np.append(np.linspace(-1, 1, 42, dtype=np.float32).astype(float), np.full(7, 0.5))
"""The weights with which all workers start, shape (49,)."""


def make(
    text: str, comm: Any, exchange: str = "shm", dtype: torch.dtype = torch.float64
) -> tuple[Rule, TorchReplica]:
    """A started rule, and a model of 7 x 6 + 7 parameters."""
    spec = RuleSpec(text)
    opened = open_exchange(exchange, comm)
    rule = spec.type(spec.options, comm, opened, Recorder())
    module = nn.Linear(6, 7, dtype=dtype)
    with torch.no_grad():
        # Different on all workers until the rule starts.
        module.weight.copy_(torch.from_numpy(FIRST[:42]).view(7, 6)).add_(comm.rank)
        module.bias.copy_(torch.from_numpy(FIRST[42:]))
    optimizer = torch.optim.SGD(module.parameters(), lr=RATE)
    replica = TorchReplica(module, optimizer, allocate=opened.route.allocate)
    rule.start(replica)
    return rule, replica


def gradient(x: Any, rank: int, step: int) -> Any:
    """Of |x - c|^2 / 2, where c differs between workers and steps."""
    return x - 1 - 0.5 * np.random.default_rng((rank, step)).standard_normal(49)


def samples(rank: int, step: int) -> int:
    """From 1 to 3."""
    return 1 + (rank + step) % 3


def train(rule: Rule, replica: TorchReplica, steps: range) -> None:
    """Some steps."""
    for step in steps:
        rank = rule.comm.rank
        x = replica.parameters[0].double().numpy()
        replica.gradients[0].copy_(torch.from_numpy(gradient(x, rank, step)))
        rule.step(replica, StepInput(samples=samples(rank, step)))


def weights(text: str, workers: int | Sequence[str], steps: int, **how: Any) -> list[torch.Tensor]:
    """What the workers have after some steps; `workers` may be the host of each."""

    def work(comm: Any) -> torch.Tensor:
        rule, replica = make(text, comm, **how)
        train(rule, replica, range(steps))
        rule.finish(replica)
        return replica.parameters[0].clone()

    if workers == 1:
        return [work(SerialCommunicator())]
    count, hosts = (workers, ()) if isinstance(workers, int) else (len(workers), workers)
    return run_threads(thread_comms(count, hosts=hosts), work)


def same_bits(some: Sequence[torch.Tensor], others: Sequence[torch.Tensor]) -> bool:
    """Also the signs of zeros."""
    return [x.numpy().tobytes() for x in some] == [x.numpy().tobytes() for x in others]


def resumed(text: str, before: Sequence[str], now: Sequence[str], **how: Any) -> Any:
    """Weights after 9 steps on the hosts `before` and 15 on `now`, and the saved states."""

    def first(comm: Any) -> Any:
        rule, replica = make(text, comm, **how)
        train(rule, replica, range(9))
        state = copied(rule.state_dict())
        with rule.consensus(replica):
            mean = replica.parameters[0].clone()
        return state, mean, replica.parameters[0].clone()

    saved = run_threads(thread_comms(len(before), hosts=before), first)

    def second(comm: Any) -> Any:
        rule, replica = make(text, comm, **how)
        state, mean, own = saved[comm.rank % len(saved)]
        if now == before:
            replica.parameters[0].copy_(own)
            rule.load_state_dict(state)
        else:
            replica.parameters[0].copy_(mean)
            rule.merge_state_dicts([state for state, _, _ in saved])
        train(rule, replica, range(9, 24))
        assert rule.steps == 24
        return replica.parameters[0].clone()

    return run_threads(thread_comms(len(now), hosts=now), second)


def copied(state: Any) -> Any:
    """As a checkpoint holds it."""
    if isinstance(state, dict):
        return {key: copied(value) for key, value in state.items()}
    if isinstance(state, (list, tuple)):
        return [copied(value) for value in state]
    return state.clone() if isinstance(state, torch.Tensor) else state
