"""Test what the `bsp` rule sends between hosts under FSDP. The arguments name the cases."""

import os
from unittest.mock import Mock, patch

import pytest
import torch
from scripts import assert_said, build, generator, run, train
from sides import HOST, HOSTS, RANK, assert_close, hybrid_mesh, of_worker_0, sharder, whole
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy
from torch.distributed.tensor import DTensor

from arignote.base.errors import UserError
from arignote.base.internals.dtensor import LOCAL_TENSOR
from arignote.exchange.base import size_text
from arignote.session.process import process

WIDTH = 256
SENT = 2 * (len(HOSTS) - 1) / len(HOSTS) / len(HOSTS[0])
"""The fraction of an FSDP unit's gradients that a worker sends in an all-reduce."""


class TwoUnits(nn.Module):
    def __init__(self, side, dtype=torch.float32, **options):
        super().__init__()
        torch.manual_seed(0)
        generator.manual_seed(RANK)
        self.body = nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype)
        self.head = nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype)
        for unit in (self.body, self.head, self):
            sharder(side, hybrid_mesh())(unit, **options)

    def forward(self, dtype=torch.float32):
        return self.body(torch.randn(4, WIDTH, generator=generator).to(dtype))

    def gradients(self):
        return [one.grad.full_tensor().float() for one in self.parameters()]


def assert_sent(bytes_for_each_weight):
    sent = process().sessions[-1].recorder.wire_bytes
    assert sent == pytest.approx(bytes_for_each_weight * 2 * WIDTH**2 * SENT, rel=0.01)
    return sent


def assert_near(actual, expected, tolerance):
    for one, other in zip(actual, expected, strict=True):
        assert (one - other).norm() <= tolerance * other.norm(), (one - other).norm() / other.norm()


def reduce_dtypes():
    def script(side, weights, policy, has_hook):
        model = TwoUnits(side, weights, mp_policy=policy)
        if has_hook:
            model.head.set_all_reduce_hook(lambda _: None)
        model.head(model(weights)).square().mean().backward()
        return model.gradients()

    for weights, policy, size in [
        (torch.float32, MixedPrecisionPolicy(reduce_dtype=torch.bfloat16), 2),
        (torch.float32, MixedPrecisionPolicy(torch.float16), 2),
        (torch.float32, MixedPrecisionPolicy(torch.bfloat16, torch.float32), 4),
        (torch.bfloat16, MixedPrecisionPolicy(), 2),
        (torch.bfloat16, MixedPrecisionPolicy(reduce_dtype=torch.float32), 4),
    ]:
        for has_hook in (False, True):
            ours = script("bsp", weights, policy, has_hook)
            assert_sent(size)
            assert_close(ours, of_worker_0(ours), 0)
            assert_near(ours, script("plain", weights, policy, has_hook), 0.01)


def named_exchange():
    """Check that FSDP uses the exchange and codec that `ARIGNOTE_EXCHANGE` selects."""
    policy = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)
    for exchange, size in (("ring", 4), ("asa:int8", 1)):
        os.environ["ARIGNOTE_EXCHANGE"] = exchange
        model = TwoUnits("bsp", mp_policy=policy)
        model.head(model()).square().mean().backward()
        sent = process().sessions[-1].recorder.wire_bytes
        assert sent == pytest.approx(size * 2 * WIDTH**2 * SENT, rel=0.05)
        assert_close(model.gradients(), of_worker_0(model.gradients()), 0)
    del os.environ["ARIGNOTE_EXCHANGE"]


def pass_for_each_unit():
    def script(side):
        model = TwoUnits(side)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        hidden = model()
        cut = hidden.detach().requires_grad_()
        model.head(cut).square().mean().backward()
        hidden.backward(cut.grad)
        optimizer.step()
        return model

    model = script("bsp")
    assert_said(f"worker 0 sends {size_text(assert_sent(4))} per step")
    assert_close(whole(model), whole(script("plain")))


def accumulated_in_float32():
    """Check that a small accumulated gradient is not lost when gradients are reduced in bf16."""

    def script(side):
        model = TwoUnits(side, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.bfloat16))
        model.head(model()).square().mean().backward()
        first = model.gradients()
        (1e-3 * model.head(model()).square().mean()).backward()
        return [total - one for total, one in zip(model.gradients(), first, strict=True)]

    assert_near(script("bsp"), script("plain"), 0.01)


def other_units_on_each_host():
    """Check that hosts can run backward through different FSDP units, unlike in plain FSDP."""
    model = TwoUnits("bsp", mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.bfloat16))
    model.head(model()).square().mean().backward()
    for is_reset in (False, True):
        first = model.gradients()
        hidden = model()
        loss = (model.head(hidden) if HOST else hidden).square().mean()
        if is_reset:
            model.zero_grad()
            with pytest.raises(
                UserError, match=r"head\.weight received a gradient on some hosts but not"
            ):
                loss.backward()
        else:
            loss.backward()
            assert_close(model.gradients(), of_worker_0(model.gradients()), 0)
            assert not any(map(torch.equal, first, model.gradients(), strict=False))


def no_overlap():
    model = nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(5)))
    sharder("bsp:overlap=on")(model)(torch.ones(1, 1024)).sum().backward()
    assert process().sessions[-1].rule._update.overlap is None


def cheap_watch():
    """Check that the hook on DTensor's local tensor is soon removed. This case must run first."""
    model = build("bsp")
    for is_watched in (True, False):
        train(model, 5)
        assert isinstance(vars(DTensor)[LOCAL_TENSOR], property) == is_watched


def room_for_nccl():
    """Check with a mock that the GPU memory cache is emptied once, before the first rule starts."""
    calls = []
    pretended = Mock(free_cached_memory=lambda: calls.append(process().attached))
    before = process().attached
    with patch("arignote.drop_in.fsdp.steps.accelerator", pretended):
        train(build("bsp"), 2)
        train(build("trickle"), 2)
    assert calls == [before]


def stochastic_rounding():
    class Rounding(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for one in self.param_groups[0]["params"]:
                exact = one.to_local().float() - 0.05 * one.grad.to_local().float()
                noise = torch.randint(1 << 16, exact.shape, dtype=torch.int32, generator=generator)
                rounded = (exact.view(torch.int32) + noise) & -(1 << 16)
                one.to_local().copy_(rounded.view(torch.float32))

    model = TwoUnits("bsp", torch.bfloat16)
    optimizer = Rounding(model.parameters(), {})
    mended = set()
    for _ in range(24):
        model.head(model(torch.bfloat16)).square().sum(1).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        mended.add(process().sessions[-1].averaging.drift._mended_at)
        weights = [one.float() for one in whole(model).values()]
        assert_near(weights, of_worker_0(weights), 0.015)
    assert 2 < len(mended) <= 4, mended
    assert_said("Each time, Arignote copies the first host's shards")


def drift_of_last_worker():
    """Check that diverging weights are reported and resynchronized. Must be the first such case."""
    model = build("bsp")
    optimizer = train(model, 2)
    assert_said("keep diverging", 0)
    if HOSTS[-1][-1] == RANK:
        model[0].bias.detach().to_local().add_(1)
    train(model, 3, optimizer)
    assert_said("keep diverging")
    assert_close(whole(model), of_worker_0(whole(model)), 0)
    optimizer.param_groups[0]["lr"] *= 1 + HOST
    with pytest.raises(UserError, match="lr in parameter group 0"):
        train(model, 2, optimizer)


run(globals())
