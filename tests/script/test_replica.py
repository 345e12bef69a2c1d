"""What an attached module does with the result of a step."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from attached_run import attach_to
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.comm.serial import SerialCommunicator
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.session.batches import Loop, Loops, batch_info
from arignote.tools.views.curves import chart_data
from arignote.tools.views.history import read_histories


def attached(comm: Any, module: nn.Module, rule: str = "bsp", **options: Any) -> Any:
    spec = RuleSpec(rule)
    built = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
    return attach_to(module, (torch.optim.SGD(module.parameters()),), built, "", **options)


def test_equal_gradients_are_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    def work(comm: Any) -> list[int]:
        module, counts = nn.Linear(1, 1), []
        attached(comm, module)
        for same in (True, True, False, *[True] * 3, False, *[True] * 3):
            module.zero_grad()
            module(torch.tensor([1.0 if same else 2.0 + comm.rank])).backward()
            counts.append(len(caplog.records))
        return counts

    assert run_threads(thread_comms(2), work)[0] == [0] * 5 + [1] * 5


@pytest.mark.parametrize("keep", [lambda g: g, torch.detach, lambda g: g[0]])
def test_a_gradient_that_the_script_keeps_is_not_overwritten(keep: Any) -> None:
    def work(comm: Any) -> None:
        module, kept = nn.Linear(1, 1), []
        attached(comm, module)
        for step in range(4):
            module.zero_grad()
            module(torch.tensor([step + 2.0 * comm.rank])).backward()
            assert float(module.weight.grad) == step + 1
            kept += [keep(module.weight.grad)] if comm.rank == 0 else []
        assert list(map(float, kept)) == ([] if comm.rank else [1, 2, 3, 4])

    run_threads(thread_comms(2), work)


@pytest.mark.parametrize(
    ("loss", "count", "message"),
    [
        (torch.ones(3), 1, r"loss to be a tensor with one element, but got shape \(3,\)"),
        (0.5, 1, "loss to be a tensor .* but got .*float"),
        (torch.ones(()), torch.ones(2), r"count to be a single .* but got shape \(2,\)"),
        (torch.ones(()), -1, "count to be a single non-negative number, .* but got -1"),
    ],
)
def test_what_cannot_be_weighted(loss: Any, count: Any, message: str) -> None:
    with pytest.raises(UserError, match=message):
        attached(SerialCommunicator(), nn.Linear(1, 1)).weighted(loss, count)


@pytest.mark.parametrize("penalty", [0, 10])
@pytest.mark.parametrize("set_to_none", [True, False])
def test_a_weighted_step_ends_when_the_gradients_are_cleared(
    set_to_none: bool, penalty: int
) -> None:
    """A penalty counts once for each pass that adds it, whatever the counts are."""
    module = nn.Linear(1, 1, bias=False)
    replica = attached(SerialCommunicator(), module)
    for _ in range(6):
        module.zero_grad(set_to_none)
        module.weight.sum().backward()
        for value, count in ((2.0, 1), (float("nan"), 0), (6.0, 3)):
            loss = replica.weighted(module(torch.tensor([value])), count)
            (loss + penalty * module.weight.sum() if penalty else loss).backward()
        assert float(module.weight.grad) == pytest.approx(1 + (2 * 1 + 6 * 3) / 4 + 3 * penalty)


def test_an_unexpected_pass_after_a_penalty_is_refused() -> None:
    module = nn.Linear(1, 1)
    replica = attached(SerialCommunicator(), module)

    def backward() -> None:
        (replica.weighted(module(torch.ones(1)), 1) + module.weight.sum()).backward()

    for _ in range(5):
        module.zero_grad()
        backward()
    with pytest.raises(UserError, match=r"of a step except the last inside replica.no_sync"):
        backward()


def test_two_levels_weigh_batches_within_a_host() -> None:
    """At the end of an epoch, some workers have fewer samples, or none."""
    samples = [4, 2, 2, 0, 0]

    def work(comm: Any) -> tuple[float, float]:
        module, loops, own = nn.BatchNorm1d(1), Loops(), float(comm.rank + 1)
        attached(comm, module, "bsp/local-sgd:period=9", loops=loops)
        loops.take(Loop(), batch_info(samples, comm.rank))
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
        replica = attach_to(module, (optimizer,), rule, "")
        for unfrozen in (False, True, True):
            module[1].requires_grad_(unfrozen)
            optimizer.zero_grad()
            trained = [p for p in module.parameters() if p.requires_grad]
            torch.cat([comm.rank * p.flatten() for p in trained]).sum().backward()
            assert (rule._update.overlap is not None) == unfrozen
            assert all(p.grad is not None and p.grad.eq(0.5).all() for p in trained)
            optimizer.step()
        rule.finish(replica._session.replica)

    run_threads(thread_comms(2, hosts="ab"), work)


def test_a_loop_without_a_loader_records_steps(tmp_path: Any, monkeypatch: Any) -> None:
    comm, spec, module = SerialCommunicator(), RuleSpec("bsp"), nn.Linear(1, 1)
    rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
    optimizer = torch.optim.SGD(module.parameters())
    monkeypatch.setattr("arignote.session.session.EVERY_SECONDS", 1e9)
    replica = attach_to(module, (optimizer,), rule, "bsp", tmp_path)
    for loss in (float("nan"), 2, torch.tensor([4.0], requires_grad=True)):
        module(torch.ones(1)).backward()
        replica.log_loss(loss)
        optimizer.step()
    replica._session.attachment.close(comm)
    (history,) = read_histories([tmp_path])
    assert [event["loss"] for event in history.steps] == [None, 3]
    assert chart_data([history])["runs"][0]["tables"]["steps"]["samples"] == [1, 3]
    with pytest.raises(
        UserError, match=r"log_loss: expected a single number, but got shape \(2,\)"
    ):
        replica.log_loss(torch.ones(2))
    with pytest.raises(UserError, match="epoch is recorded automatically"):
        replica.log_validation(epoch=1)
