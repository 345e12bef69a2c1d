"""The optimizer's state gives its step, so that trickle needs no copy of the weights."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from attached_run import Run, on_workers
from torch import nn
from torch.optim import SGD, Adam, AdamW, RMSprop

from arignote.replica.module_replica import ModuleReplica
from arignote.replica.torch_replica import plain_vector
from arignote.rules.trickle import origins
from arignote.rules.trickle.origins import Origins

RULE = "trickle:one_in=3,delay=1"


def evaluated(origin, weights):
    first, second = (0 * weights if one is None else one for one in origin[:2])
    if origin.is_adam:
        return weights + origin.a * first / (second.sqrt() + origin.b)
    return origin.c * weights + origin.a * first + origin.b * second


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (Adam, {"eps": 0.1}),
        (AdamW, {"foreach": True}),
        (AdamW, {"fused": True}),
        (AdamW, {"amsgrad": True, "maximize": True, "betas": (0.5, 0.1)}),
        (SGD, {}),
        (SGD, {"maximize": True}),
        (SGD, {"momentum": 0.8, "dampening": 0.5}),
        (SGD, {"momentum": 0.8, "nesterov": True, "foreach": True}),
        (RMSprop, {}),
    ],
)
def test_the_origin_is_what_weight_decay_alone_makes(kind, options):
    torch.manual_seed(0)
    module = nn.Linear(5, 3, dtype=torch.float64)
    optimizer = kind(module.parameters(), lr=0.1, weight_decay=0.2, **options)
    replica = ModuleReplica(
        module, [optimizer], allocate=plain_vector, gradients=False, weights=True, in_place=True
    )
    found = Origins(replica)
    tensors = replica._tensors()
    for step in range(4):
        module.weight.grad = torch.randn_like(module.weight)
        module.bias.grad = torch.randn_like(module.bias) if step % 2 else None
        found.before_step(replica, tensors)
        wanted = [(1 - w) * x for w, x in zip(found.decay_rates, tensors, strict=True)]
        optimizer.step()
        values = list(map(evaluated, found.after_step(replica, tensors), tensors))
        torch.testing.assert_close(values, wanted)
    assert bool(found._copies) == (kind is RMSprop)


@pytest.mark.parametrize("kind", [partial(SGD, momentum=0.9), Adam])
def test_the_state_and_a_copy_give_the_same_run_even_with_a_skipped_step(kind, monkeypatch):
    def work(comm):
        run = Run(comm, RULE, kind=kind).train(7)
        run.replica._session.step_without_update([run.replica._session])
        found = run.train(2).end()
        assert not run.rule._weights._origins.keeps_copies
        return found

    from_state = on_workers(work, 2)
    monkeypatch.setattr(origins, "_is_known", lambda _: False)
    torch.testing.assert_close(from_state, on_workers(work, 2))


def test_a_hook_that_hides_the_step_brings_the_copy_back_also_after_a_resume():
    def with_hook(parameters, rate):
        optimizer = SGD(parameters, rate)
        optimizer.register_step_post_hook(lambda *_: optimizer.zero_grad())
        return optimizer

    def work(comm, kind):
        run = Run(comm, RULE, kind=kind).train(7)
        weights, state = copy.deepcopy((run.module.state_dict(), run.replica.rule_state()))
        wanted = run.train(2).end()
        resumed = Run(comm, RULE, kind=kind)
        resumed.module.load_state_dict(weights)
        resumed.replica.load_rule_state([state], same_workers=True)
        assert torch.equal(resumed.train(2).end(), wanted)
        return wanted

    hooked, plain = (on_workers(partial(work, kind=kind), 2) for kind in (with_hook, SGD))
    torch.testing.assert_close(hooked, plain)
