"""The optimizer's state gives its step, so that trickle needs no copy of the weights."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from attached_run import Run, attach_to, build, flat, on_workers
from lazy_gradients import LAZY_GRADIENTS
from torch import nn
from torch.optim import SGD, Adam, AdamW, RMSprop

from arignote.base import accelerator
from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.module_replica import ModuleReplica
from arignote.replica.torch_replica import plain_vector
from arignote.rules.trickle import origins
from arignote.rules.trickle.layouts import Layouts
from arignote.rules.trickle.origins import Finder, Terms

RULE = "trickle:one_in=3,delay=1"
NESTEROV_ALONE = {"momentum": 0.8, "nesterov": True, "weight_decay": 0.0}


def evaluated(weights, terms, first, second, _counter):
    origin = Terms(*terms.tolist())
    first, second = (0 * weights if one is None else one for one in (first, second))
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
        (SGD, {**NESTEROV_ALONE, "foreach": True}),
        (SGD, {**NESTEROV_ALONE, "foreach": True, "maximize": True}),
        (SGD, {**NESTEROV_ALONE, "foreach": False}),
        (SGD, {**NESTEROV_ALONE, "fused": False}),
        (RMSprop, {}),
    ],
)
def test_the_origin_is_what_weight_decay_alone_makes(kind, options, monkeypatch):
    monkeypatch.setattr(accelerator, "is_gpu", lambda _: True)
    torch.manual_seed(0)
    module = nn.Linear(5, 3, dtype=torch.float64)
    optimizer = kind(module.parameters(), lr=0.1, **{"weight_decay": 0.2, **options})
    replica = ModuleReplica(
        module, [optimizer], allocate=plain_vector, gradients=False, weights=True, in_place=True
    )
    found = Finder(replica)
    tensors = replica._tensors()
    for step in range(4):
        module.weight.grad = torch.randn_like(module.weight)
        module.bias.grad = torch.randn_like(module.bias) if step % 2 else None
        found.before_step(replica, tensors)
        wanted = [(1 - w) * x for w, x in zip(found.decay_rates, tensors, strict=True)]
        optimizer.step()
        values = list(
            map(
                evaluated,
                tensors,
                *found.after_step(replica, tensors, Layouts(tensors)),
                strict=False,
            )
        )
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
    monkeypatch.setattr(origins, "is_known", lambda _: False)
    torch.testing.assert_close(from_state, on_workers(work, 2))


@pytest.mark.parametrize("fused", [False, True])
def test_an_overflow_in_the_first_step_does_not_bring_the_copy_back(fused):
    def work(comm):
        run = Run(comm, RULE, kind=partial(AdamW, fused=fused))
        scaler = torch.amp.GradScaler("cpu")
        loss = sum(parameter.sum() for parameter in run.module.parameters())
        scaler.scale(torch.inf * loss).backward()
        scaler.step(run.optimizer)
        run.optimizer.zero_grad()
        found = run.train(2).end()
        assert not run.rule._weights._origins.keeps_copies
        return found

    on_workers(work, 2)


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


def test_the_lower_bits_of_16_bit_weights_are_restored_also_from_0_3_0():
    def work(comm):
        module, spec = build(0).bfloat16(), rule_spec(RULE)
        optimizer = SGD(module.parameters(), 0.02)
        rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        replica = attach_to(module, (optimizer,), rule, spec.name)
        wanted = flat(module) / 1024
        old = replica.rule_state()
        del old["rule"]["lower_bits"], old["rule"]["keeps_copies"]
        old["rule"]["before"] = [flat(module).float() + wanted]
        replica.load_rule_state([old], same_workers=True)
        replica.load_rule_state([replica.rule_state()], same_workers=True)
        (found,) = replica.rule_state()["rule"]["lower_bits"]
        rule.finish(replica._session.replica)
        return found - wanted

    assert not on_workers(work, 2).any()


@pytest.mark.parametrize(("make", "value"), LAZY_GRADIENTS)
def test_the_kernel_gets_a_lazy_gradient_in_real_memory(make, value):
    module = nn.Linear(5, 3, bias=False)
    optimizer = SGD(module.parameters(), lr=0.1)
    replica = ModuleReplica(
        module, [optimizer], allocate=plain_vector, gradients=False, weights=True, in_place=True
    )
    finder, tensors = Finder(replica), replica._tensors()
    module.weight.grad = make(module.weight)
    finder.before_step(replica, tensors)
    optimizer.step()
    (gradient,) = finder.after_step(replica, tensors, Layouts(tensors)).seconds
    # Unlike torch's operators, NumPy sees only the memory.
    assert (gradient.numpy() == value).all()
