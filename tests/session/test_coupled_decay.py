"""A weight decay that works against another worker is named, and a harmless one is not."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from attached_run import attach_to
from thread_communicator import run_threads, thread_comms
from torch import nn, optim

from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder

TRICKLE = "trickle:one_in=15,delay=1"
LOCAL = "local-sgd:period=4"
ADAM = partial(optim.Adam, weight_decay=1e-5)
FEATURES = torch.arange(32)
SEEN = {
    "disjoint": lambda rank, _: rank == FEATURES % 2,
    "one is missing": lambda rank, _: rank <= FEATURES,
    "rare and disjoint": lambda rank, chance: (rank == FEATURES % 2) & (chance < 0.2),
    "all": lambda *_: 1,
    "the same half": lambda *_: FEATURES % 2,
    "rare": lambda _, chance: chance < FEATURES / 100,
}


class Decoupled(optim.Optimizer):
    """Its name does not tell how it decays."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "weight_decay": 0.1})

    def step(self):
        (group,) = self.param_groups
        for one in group["params"]:
            one.data -= group["lr"] * (one.grad.sign() + group["weight_decay"] * one.data)


def train(rule, kind, data, steps):
    """Return worker 0's loss on all features."""

    def work(comm):
        random = torch.Generator().manual_seed(0)
        module = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 8))
        for parameter in module.parameters():
            parameter.data.uniform_(-0.15, 0.15, generator=random)
        truth = torch.randn(32, 8, generator=random) / 6
        optimizer = kind(module.parameters(), 0.003)
        spec = rule_spec(rule)
        built = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        replica = attach_to(module, [optimizer], built, spec.name)
        random.manual_seed(1 + comm.rank)
        for _ in range(steps):
            seen = SEEN[data](comm.rank, torch.rand(32, generator=random))
            x = torch.randn(32, 32, generator=random) * seen
            optimizer.zero_grad()
            (module(x) - x @ truth).square().mean().backward()
            optimizer.step()
        built.finish(replica._session.replica)
        x = torch.randn(1000, 32, generator=random)
        return (module(x) - x @ truth).square().mean().item()

    return run_threads(thread_comms(2), work)[0]


@pytest.mark.parametrize(
    ("rule", "kind", "data", "steps"),
    [
        (TRICKLE, ADAM, "disjoint", 22),
        (LOCAL, ADAM, "one is missing", 22),
        (LOCAL, ADAM, "rare and disjoint", 70),
        ("diloco:period=4", partial(optim.RMSprop, weight_decay=1e-4), "disjoint", 22),
        (LOCAL, partial(optim.Adagrad, weight_decay=1e-2), "disjoint", 22),
    ],
)
def test_a_decay_against_another_worker_is_named_once(rule, kind, data, steps, caplog):
    train(rule, kind, data, steps)
    assert (
        caplog.text.count(f"the weight_decay of {kind.func.__name__} makes one worker erase") == 1
    )
    assert "learns in 0.weight" in caplog.text
    assert "Use AdamW" in caplog.text


@pytest.mark.parametrize("steps", [38, pytest.param(1100, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("rule", "kind", "data"),
    [
        (TRICKLE, ADAM, "all"),
        (LOCAL, ADAM, "the same half"),
        (LOCAL, ADAM, "rare"),
        (LOCAL, optim.AdamW, "disjoint"),
        (LOCAL, Decoupled, "disjoint"),
        (LOCAL, partial(optim.Adam, weight_decay=1e-12), "disjoint"),
        ("bsp", ADAM, "disjoint"),
    ],
)
def test_a_harmless_decay_is_not(rule, kind, data, steps, caplog):
    train(rule, kind, data, steps)
    assert "weight_decay" not in caplog.text


@pytest.mark.slow
def test_one_erased_feature_of_32_is_worth_the_warning():
    harmed = train(LOCAL, ADAM, "one is missing", 300)
    assert harmed > 2 * train("bsp", ADAM, "one is missing", 300)
