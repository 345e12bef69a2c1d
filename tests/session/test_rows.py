"""A few rows that the script sets keep their values, whatever state the rule has."""

from __future__ import annotations

import copy

import pytest
import torch
from attached_run import attach_to, on_workers
from torch import nn

from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder

RULES = (
    *(f"{name}:period=4" for name in ("local-sgd", "diloco", "slowmo", "easgd-sync", "bsp/diloco")),
    "streaming-diloco:period=4,fragments=2",
    "sparseloco:period=4,k=8",
)
TABLE = torch.randn(3000, 16, generator=torch.Generator().manual_seed(0))
ROWS = slice(2995, 2997)
"""No batch has them, and the 64 samples of the whole table lie elsewhere."""


def attached(comm, rule):
    module, spec = nn.Embedding.from_pretrained(TABLE.clone(), freeze=False), rule_spec(rule)
    built = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
    return attach_to(module, (torch.optim.SGD(module.parameters(), 0.1),), built, spec.name)


def train(replica, steps):
    for _ in range(steps):
        generator = torch.Generator().manual_seed(2 * replica.steps + replica.rank)
        replica.optimizers[0].zero_grad()
        replica.module(torch.randint(2000, (64,), generator=generator)).square().sum().backward()
        replica.optimizers[0].step()


def end(replica):
    replica._session.rule.finish(replica._session.replica)
    return replica.module.weight.detach()


@pytest.mark.parametrize("steps_before", [0, 6])
@pytest.mark.parametrize("rule", RULES)
def test_they_keep_their_values(rule, steps_before):
    def work(comm):
        replica = attached(comm, rule)
        train(replica, steps_before)
        replica.module.weight.data[ROWS] = 2
        train(replica, 14)
        return end(replica)[ROWS]

    found = on_workers(work, 2)
    torch.testing.assert_close(found, torch.full_like(found, 2))


def test_a_state_from_right_after_the_change_resumes_exactly():
    def work(comm):
        replica = attached(comm, "diloco:period=4")
        train(replica, 6)
        replica.module.weight.data[ROWS] = 2
        weights, state = copy.deepcopy((replica.module.state_dict(), replica.rule_state()))
        train(replica, 9)
        wanted = end(replica)
        resumed = attached(comm, "diloco:period=4")
        resumed.module.load_state_dict(weights)
        resumed.load_rule_state([state], same_workers=True)
        train(resumed, 9)
        return end(resumed) - wanted

    assert not on_workers(work, 2).any()
