"""swap: what travels with the weights, and what is saved. Its rounds: test_periodic.py."""

from __future__ import annotations

from typing import Any

import torch
from rule_setup import make
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.config.rule_spec import RuleSpec
from arignote.engine.state_files import load_state
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import StepInput


def test_batch_norm_statistics_travel_with_their_weights() -> None:
    def work(comm: Any) -> tuple[float, float]:
        module = nn.BatchNorm1d(2)
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
        spec, exchange = RuleSpec("swap:period=1"), open_exchange("auto", comm)
        rule = spec.type(spec.options, comm, exchange, Recorder())
        replica = TorchReplica(module, optimizer, allocate=exchange.route.allocate)
        rule.start(replica)
        nn.init.constant_(module.weight, comm.rank)
        module.running_mean.fill_(comm.rank)
        rule.step(replica, StepInput(samples=0))
        return float(module.weight.detach()[0]), float(module.running_mean[0])

    assert run_threads(thread_comms(2), work) == [(1.0, 1.0), (0.0, 0.0)]


def test_each_worker_validates_its_own_weights() -> None:
    def work(comm: Any) -> float:
        rule, replica = make("swap", comm)
        replica.parameters[0].fill_(comm.rank)
        with rule.consensus(replica):
            return float(replica.parameters[0][0])

    assert run_threads(thread_comms(3), work) == [0, 1, 2]


def test_a_run_saves_the_weights_of_all_and_resumes_exactly(train: Any, tmp_path: Any) -> None:
    settings = {"run.rule": "swap:period=5", "train.epochs": 2, "train.batch_size": 64}
    straight = train(2, settings, folder="straight")
    train(2, settings, folder="stopped", stop_at=13)
    assert train(2, settings, folder="stopped", resume=True).sha == straight.sha
    newest = sorted((tmp_path / "straight/checkpoints").glob("step-*"))[-1]
    own = [load_state(newest / f"worker-{rank:05d}.safetensors")["parameters"] for rank in (0, 1)]
    assert not torch.equal(own[0][0], own[1][0])
