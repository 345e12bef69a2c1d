"""A small quadratic optimization problem for testing synchronization rules."""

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
    """Return a started rule and the replica of a linear model with 49 parameters."""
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
    """Return the gradient of |x - c|^2 / 2, where the target c depends on the rank and the step."""
    return x - 1 - 0.5 * np.random.default_rng((rank, step)).standard_normal(49)


def samples(rank: int, step: int) -> int:
    """Return a batch size from 1 to 3 that depends on the rank and the step."""
    return 1 + (rank + step) % 3


def train(rule: Rule, replica: TorchReplica, steps: range) -> None:
    """Run the given training steps on the quadratic problem."""
    for step in steps:
        rank = rule.comm.rank
        x = replica.parameters[0].double().numpy()
        replica.gradients[0].copy_(torch.from_numpy(gradient(x, rank, step)))
        rule.step(replica, StepInput(samples=samples(rank, step)))


def weights(text: str, workers: int | Sequence[str], steps: int, **how: Any) -> list[torch.Tensor]:
    """Train and return each worker's weights. `workers` is a count or a list of host names."""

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
    """Return whether two lists of tensors are bitwise identical, including the signs of zeros."""
    return [x.numpy().tobytes() for x in some] == [x.numpy().tobytes() for x in others]


def resumed(text: str, before: Sequence[str], now: Sequence[str], **how: Any) -> Any:
    """Train 9 steps on the hosts `before`, resume for 15 on `now`, and return the weights."""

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
    """Return a deep copy of `state` with tuples converted to lists, as in a checkpoint."""
    if isinstance(state, dict):
        return {key: copied(value) for key, value in state.items()}
    if isinstance(state, (list, tuple)):
        return [copied(value) for value in state]
    return state.clone() if isinstance(state, torch.Tensor) else state
