"""What an attached module does with the result of a step."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.comm.serial import SerialCommunicator
from arignote.config.rule_spec import RuleSpec
from arignote.errors import UserError
from arignote.exchange.exchange import open_exchange
from arignote.recorder.curves import chart_data
from arignote.recorder.history import read_histories
from arignote.recorder.phases import Recorder
from arignote.script.data import batch_info
from arignote.script.replica import AttachedReplica


def test_equal_gradients_are_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    replica: Any = SimpleNamespace(_same_gradients=0, rank=0, size=2)
    counts = []
    for same in (True, True, False, *[True] * 3, False, *[True] * 3):
        result: Any = SimpleNamespace(same_gradient=same)
        AttachedReplica._warn_of_same_batches(replica, result)
        counts.append(len(caplog.records))
    assert counts == [0] * 5 + [1] * 5


def test_two_levels_weigh_batches_within_a_host() -> None:
    """At the end of an epoch, some workers have fewer samples, or none."""
    samples = [4, 2, 2, 0, 0]

    def work(comm: Any) -> tuple[float, float]:
        spec, own = RuleSpec("bsp/local-sgd:period=9"), float(comm.rank + 1)
        rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        module = nn.BatchNorm1d(1)
        replica = AttachedReplica(module, (torch.optim.SGD(module.parameters()),), rule, "")
        replica.begin_batch(batch_info(samples, comm.rank))
        module.running_mean.fill_(own)
        (module.bias * own).sum().backward()
        assert module.bias.grad is not None
        return float(module.bias.grad), float(module.running_mean)

    found = run_threads(thread_comms(5, hosts="aabbc"), work)
    mean = (4 * 1 + 2 * 2) / 6
    for pair, wanted in zip(found, [(mean, mean)] * 2 + [(3, 3)] * 2 + [(0, 5)], strict=True):
        assert pair == pytest.approx(wanted)


def test_overlap_begins_when_a_large_layer_is_unfrozen() -> None:
    def work(comm: Any) -> None:
        spec = RuleSpec("bsp")
        rule: Any = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        module = nn.Sequential(nn.Linear(1, 1), nn.Linear(1024, 1024).requires_grad_(False))
        optimizer = torch.optim.SGD(module.parameters())
        replica = AttachedReplica(module, (optimizer,), rule, "")
        for unfrozen in (False, True, True):
            module[1].requires_grad_(unfrozen)
            optimizer.zero_grad()
            trained = [p for p in module.parameters() if p.requires_grad]
            torch.cat([comm.rank * p.flatten() for p in trained]).sum().backward()
            assert (rule._overlap is not None) == unfrozen
            assert all(p.grad is not None and p.grad.eq(0.5).all() for p in trained)
            optimizer.step()
        rule.finish(replica._replica)

    run_threads(thread_comms(2, hosts="ab"), work)


def test_a_loop_without_a_loader_records_steps(tmp_path: Any, monkeypatch: Any) -> None:
    at_exit: list[Any] = []
    comm, spec, module = SerialCommunicator(), RuleSpec("bsp"), nn.Linear(1, 1)
    rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
    optimizer = torch.optim.SGD(module.parameters())
    replica = AttachedReplica(module, (optimizer,), rule, "bsp", tmp_path)
    monkeypatch.setattr("arignote.script.events.atexit", SimpleNamespace(register=at_exit.append))
    monkeypatch.setattr("arignote.script.events._EVERY_SECONDS", 1e9)
    for loss in (float("nan"), 2, torch.tensor([4.0], requires_grad=True)):
        module(torch.ones(1)).backward()
        replica.log_loss(loss)
        optimizer.step()
    at_exit[0]()
    (history,) = read_histories([tmp_path])
    assert [event["loss"] for event in history.steps] == [None, 3]
    assert chart_data([history])["runs"][0]["tables"]["steps"]["samples"] == [1, 3]
    with pytest.raises(UserError, match=r"log_loss: got shape \(2,\), expected a single number"):
        replica.log_loss(torch.ones(2))
    with pytest.raises(UserError, match="epoch is recorded anyway"):
        replica.log_validation(epoch=1)
