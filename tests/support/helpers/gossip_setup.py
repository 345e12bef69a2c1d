"""Shared helpers for testing the gossip rules `gosgd`, `adpsgd` and `sgp`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from thread_communicator import restart_script, run_threads, thread_comms
from torch import nn

from arignote.comm.base import Communicator
from arignote.comm.messages import PeerMessage
from arignote.config.rule_spec import RuleSpec
from arignote.engine.state_files import load_state, save_state
from arignote.exchange.exchange import open_exchange
from arignote.exchange.vector_messages import Array, VectorMailbox
from arignote.recorder.phases import Recorder
from arignote.replica.array_replica import ArrayReplica
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import Rule, StepInput
from script import Script, Text

NOTHING, ANSWER = StepInput(samples=0), 1.0


def make(spec: str, comm: Communicator, exchange: str = "asa") -> Any:
    """Create the rule described by `spec`."""
    spec = RuleSpec(spec)
    return spec.type(spec.options, comm, open_exchange(exchange, comm), Recorder())


def with_arrays(rule: Rule, *dtypes: Any) -> ArrayReplica:
    """Start `rule` with one vector per dtype, then give each worker different random values."""
    params: list[Any] = [torch.zeros(5, dtype=dtype) for dtype in dtypes or (torch.float64,)]
    replica = ArrayReplica(SimpleNamespace(params=params), allocate=rule.exchange.route.allocate)
    rule.start(replica)
    for array in params:
        array += torch.from_numpy(np.random.default_rng(rule.comm.rank).normal(size=5))
    replica.collect_parameters()
    rule.comm.synchronize("the start")
    return replica


def with_regression(rule: Rule) -> TorchReplica:
    """Start `rule` with a linear model."""
    module = nn.Linear(3, 1, dtype=torch.float64)
    with torch.no_grad():
        module.weight.zero_()
        module.bias.zero_()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.5)
    replica = TorchReplica(module, optimizer, allocate=rule.exchange.route.allocate)
    rule.start(replica)
    return replica


def train(rule: Rule, replica: TorchReplica, step: int) -> None:
    """Run one step of a linear regression whose optimum is (1, -2, 0.5, 0.25)."""
    generator = torch.Generator().manual_seed(1000 * rule.comm.rank + step)
    inputs = torch.randn(4, 3, generator=generator, dtype=torch.float64)
    targets = inputs @ torch.tensor([[1.0], [-2.0], [0.5]], dtype=torch.float64) + 0.25
    replica.zero_grad()
    (replica.module(inputs) - targets).square().mean().backward()
    rule.step(replica, StepInput(samples=4))


def reload(
    spec: str, comm: Communicator, rule: Rule, replica: TorchReplica, path: Path
) -> tuple[Any, TorchReplica]:
    """Save a worker's state to a file and restore it into a new rule and model."""
    state = rule.state_dict()
    parameters, optimizer = list(replica.parameters), replica.optimizer_state()
    save_state(path, {"rule": state, "parameters": parameters, "optimizer": optimizer})
    saved = load_state(path)
    rule = make(spec, comm, rule.exchange.name)
    replica = with_regression(rule)
    rule.load_state_dict(saved["rule"])
    replica.load_optimizer_state(saved["optimizer"])
    for vector, kept in zip(replica.parameters, saved["parameters"], strict=True):
        vector.copy_(kept)
    return rule, replica


class Audited(Script):
    """A thread scheduler that runs the `audits` callbacks before every communication operation."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.audits: list[Callable[[], None]] = []

    def pause(self, at: Text) -> None:
        for audit in self.audits:
            audit()
        super().pause(at)


class Record:
    """Tracks in-flight gossip messages, which have been sent but not yet opened."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.flying: dict[tuple[int, int], list[tuple[list[float], list[Array]]]] = defaultdict(
            list
        )
        self.sent: list[tuple[int, int, bool]] = []
        """(source, destination, whether it is an `adpsgd` reply) for every message sent."""
        send, opened = VectorMailbox.send_vectors, VectorMailbox.open

        def counted_send(
            box: VectorMailbox, to: int, numbers: list[float], vectors: list[Array]
        ) -> list[Array]:
            arrives = send(box, to, numbers, vectors)
            copies = [vector.copy() for vector in arrives]
            self.flying[box.comm.rank, to].append((list(numbers), copies))
            self.sent.append((box.comm.rank, to, numbers[0] == ANSWER))
            return arrives

        def counted_open(box: VectorMailbox, message: PeerMessage) -> list[Array]:
            self.flying[message.source, box.comm.rank].pop(0)
            return opened(box, message)

        patch.setattr(VectorMailbox, "send_vectors", counted_send)
        patch.setattr(VectorMailbox, "open", counted_open)

    def messages(self) -> list[tuple[list[float], list[Array]]]:
        """Return the (numbers, vectors) pair of every in-flight message."""
        return [message for messages in self.flying.values() for message in messages]


def resumed_and_not(
    spec: str, workers: int, seed: int, folder: Path, record: Record
) -> tuple[list[Any], list[Any], int]:
    """Train twice, with and without resuming from a checkpoint halfway through.

    Return the per-worker results of the uninterrupted run and of the resumed run, and the largest
    number of messages that were in flight at the checkpoint.
    """
    flying: list[int] = []

    def work(comm: Communicator, resumes: bool) -> list[Any]:
        rule = make(spec, comm)
        replica = with_regression(rule)
        for step in range(8):
            if step == 4:
                flying.append(len(record.messages()))
            if step == 4 and resumes:
                rule, replica = reload(spec, comm, rule, replica, folder / f"{comm.rank}")
            elif step == 4:
                rule.state_dict()
            if step == 4:
                restart_script(comm, seed)
            train(rule, replica, step)
        state = rule.state_dict()
        return [replica.parameters[0].tolist(), state["steps"], str(state.get("random"))]

    straight, resumed = (
        run_threads(thread_comms(workers, script=Script(seed)), partial(work, resumes=resumes))
        for resumes in (False, True)
    )
    return straight, resumed, max(flying)


class Stuck:
    """A fake request that stays pending until `free` is set."""

    peer, free = 0, False

    def done(self) -> bool:
        """Return whether the request has completed."""
        return self.free
