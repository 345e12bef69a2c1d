"""A message of trickle carries steps that the momentum has yet to make."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from attached_run import attach_to, flat, on_workers
from torch import nn

from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.rules.trickle import step
from arignote.rules.trickle.coefficients import look_ahead_for

ADAM = partial(torch.optim.Adam, lr=0.01)
WEIGHTS = 4096


def train(comm, rule, make_optimizer, loss_at, steps, size=WEIGHTS, skipped=None):
    """Return the own weights and the consensus."""
    module = nn.Embedding.from_pretrained(torch.zeros(1, size), freeze=False)
    optimizer, spec = make_optimizer(module.parameters()), rule_spec(rule)
    opened = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
    replica = attach_to(module, (optimizer,), opened, spec.name)
    for number in range(steps):
        optimizer.zero_grad()
        loss_at(module(torch.tensor(0)), number, optimizer.param_groups[0]).backward()
        if (number, comm.rank) == skipped:
            optimizer.zero_grad()
        optimizer.step()
    own = flat(module)
    with replica.consensus():
        agreed = flat(module)
    opened.finish(replica._session.replica)
    return torch.stack([own, agreed])


def noise(comm, number):
    return torch.randn(WEIGHTS, generator=torch.Generator().manual_seed(2 * number + comm.rank))


def test_it_follows_the_lag_but_never_outlasts_the_momentum():
    noise_left = 1 - np.array([0.9, 0.5, 0.0])
    assert look_ahead_for(noise_left, 2, 18) == pytest.approx([5, 1, 0])
    assert look_ahead_for(noise_left, 1, 127) == pytest.approx([9, 1, 0])


def test_it_brings_the_consensus_closer_to_the_mean_of_the_workers(monkeypatch):
    def work(comm):
        def loss_at(weights, number, _):
            return weights @ (0.3 + noise(comm, number))

        return train(comm, "trickle:one_in=31,delay=2", ADAM, loss_at, 60)

    def distance():
        (first, agreed), (second, _) = on_workers(work, 2)
        return (agreed - (first + second) / 2).norm()

    ahead = distance()
    monkeypatch.setattr(step, "look_ahead_for", lambda *_: 0.0)
    assert ahead < 0.7 * distance()


def test_a_skipped_step_loses_no_work():
    def work(comm):
        def loss_at(weights, number, group):
            group["lr"] = 0.01 * (number < 30)
            return weights.sum()

        return train(comm, "trickle:one_in=7,delay=2", ADAM, loss_at, 90, skipped=(20, 1))

    # The workers have made 30 and 29 steps of 0.01, which were stretched where they disagreed.
    found = on_workers(work, 2)
    assert -0.3 < found.min() <= found.max() < min(-0.295, found.min() + 1e-5)


def test_steps_that_never_come_are_taken_back():
    def work(comm, steps):
        def loss_at(weights, number, group):
            if number == 30:
                group["lr"] = 0.0
            return weights @ (1 + noise(comm, number))

        return train(comm, "trickle:one_in=7,delay=2", ADAM, loss_at, steps)

    at_the_fall = on_workers(partial(work, steps=30), 2)[:, 0].mean(0)
    later = on_workers(partial(work, steps=90), 2)
    assert at_the_fall.abs().mean() > 0.1
    torch.testing.assert_close(later, at_the_fall.expand_as(later), rtol=0, atol=1e-4)


@pytest.mark.parametrize("nesterov", [False, True])
@pytest.mark.parametrize(("delay", "curvature"), [(1, 0.5), (2, 0.5)])
def test_sgd_stays_stable_on_a_steep_loss(delay, curvature, nesterov):
    # So few weights are all sent in every step, whatever `one_in` is.
    def work(comm):
        def loss_at(weights, *_):
            return curvature / 2 * (weights - comm.rank).square().sum()

        sgd = partial(torch.optim.SGD, lr=1.0, momentum=0.9, nesterov=nesterov)
        return train(comm, f"trickle:one_in=63,delay={delay}", sgd, loss_at, 200, size=1)

    assert (on_workers(work, 2) - 0.5).abs().max() < 0.6


@pytest.mark.parametrize(("one_in", "outputs"), [(15, 4), (63, 4), (63, 32)])
def test_adam_does_not_swing_on_a_product_of_two_matrices(one_in, outputs):
    """As with LoRA at a high learning rate. Only the larger model fills a block."""
    rank, inputs = 2 * outputs, 6 * outputs
    generator = torch.Generator().manual_seed(0)
    truth = torch.randn(outputs, inputs, generator=generator)
    start = torch.randn(rank, inputs, generator=generator) / (2 * outputs**0.5)
    sizes = outputs * rank, rank * inputs

    def error_of(weights):
        up, down = weights.split(sizes)
        return up.view(outputs, rank) @ (start + down.view_as(start)) - truth

    def work(comm):
        own = torch.Generator().manual_seed(1 + comm.rank)

        def loss_at(weights, *_):
            return (error_of(weights) @ torch.randn(inputs, 64, generator=own)).square().mean()

        adam = partial(torch.optim.Adam, lr=0.05)
        return train(comm, f"trickle:one_in={one_in},delay=1", adam, loss_at, 150, sum(sizes))

    for weights, _ in on_workers(work, 2):
        assert error_of(weights).square().sum() < 0.02 * truth.square().sum()


@pytest.mark.parametrize(("size", "rows"), [(100, 2), (WEIGHTS, 31)])
def test_an_element_waits_for_no_more_rows_than_the_model_fills(size, rows, monkeypatch):
    asked = set()
    monkeypatch.setattr(step, "look_ahead_for", lambda _, *rest: asked.add(rest) or 0.0)

    def work(comm):
        return train(comm, "trickle:one_in=31,delay=2", ADAM, lambda x, *_: x.sum(), 12, size)

    on_workers(work, 2)
    assert (2, rows) in asked
