"""Linear layers that write their gradients into the flat vector give torch's bits."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from arignote.replica.gradients import products
from arignote.replica.torch_replica import TorchReplica


def penalty(net: Any, x: torch.Tensor) -> torch.Tensor:
    (slope,) = torch.autograd.grad(net(x).sum(), x, create_graph=True)
    return slope


def after_own_backward(net: Any, x: torch.Tensor) -> torch.Tensor:
    net(2 * x).sum().backward()
    return net(x)


def with_a_hook_that_keeps(net: Any, x: torch.Tensor) -> torch.Tensor:
    if not hasattr(net, "kept"):
        net.kept = []
        net[0].weight.register_hook(lambda gradient: net.kept.append(gradient) or 2 * sum(net.kept))
    return net(x)


def with_backward_in_a_hook(net: Any, x: torch.Tensor) -> torch.Tensor:
    other, outputs = net(2 * x).sum(), net(x)
    outputs.register_hook(lambda _: other.backward())
    return outputs


def clamped_after_forward(net: Any, x: torch.Tensor) -> torch.Tensor:
    outputs = net[0](x.detach())
    with torch.no_grad():
        net[0].weight.clamp_(-0.01, 0.01)
    return net[1:](outputs)


def in_bf16(net: Any, x: torch.Tensor) -> torch.Tensor:
    with torch.autocast("cpu", torch.bfloat16):
        return net(x).float()


USES = {
    "plain": lambda net, x: net(x),
    "one sample": lambda net, x: net(x[:1]),
    "twice": lambda net, x: net(net(x)),
    "weight in the loss": lambda net, x: net(x) + net[0].weight.square().sum(),
    "sequences": lambda net, x: net(x.view(2, 3, -1)),
    "checkpoint": lambda net, x: checkpoint(net, x, use_reentrant=False),
    "reentrant": lambda net, x: net(checkpoint(net, net(x), use_reentrant=True)),
    "vmap": lambda net, x: torch.vmap(net)(x.view(2, 3, -1)),
    "gradient penalty": penalty,
    "own backward": after_own_backward,
    "hook": with_a_hook_that_keeps,
    "backward in a hook": with_backward_in_a_hook,
    "clamped": clamped_after_forward,
    "autocast": in_bf16,
    "weight on the left": lambda net, x: net[1:]((net[0].weight @ x.T).T + net[0].bias),
    "not transposed": lambda net, x: net(torch.addmm(x, net[0](x), net[0].weight, alpha=0.5)),
    "a part of the weight": lambda net, x: net(x)[:, :7] + x @ net[0].weight[:7].T,
}


@pytest.mark.parametrize("use", USES)
def test_gradients_are_those_of_torch(use: str, monkeypatch: Any) -> None:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(1024, 1040), nn.Tanh(), nn.Linear(1040, 1024, bias=False))
    plain, optimizer = copy.deepcopy(net), torch.optim.SGD(net.parameters())
    replica = TorchReplica(net, optimizer, allocate=lambda n, dtype, _: torch.zeros(n, dtype=dtype))
    addresses = []
    computed = replica.own_passes.accumulated
    monkeypatch.setattr(
        replica.own_passes,
        "accumulated",
        lambda parameter: addresses.append(parameter.grad.data_ptr()) or computed(parameter),
    )
    for x in torch.randn(2, 6, 1024):
        x = x.detach().requires_grad_()
        plain.zero_grad()
        USES[use](plain, x).square().mean().backward()
        replica.zero_grad()
        replica.backward(USES[use](net, x).square().mean(), 6)
        replica.collect_gradients()
        expected = torch.cat([parameter.grad.flatten() for parameter in plain.parameters()])
        assert torch.equal(replica.gradients[0], expected)
    assert use != "plain" or replica.gradients[0].data_ptr() in addresses


@pytest.mark.parametrize("rule", ["bsp", "bsp:overlap=on", "bsp:delay=1", "bsp/diloco:period=3"])
def test_a_run_has_the_same_weights(train: Any, monkeypatch: Any, rule: str) -> None:
    settings = {"run.rule": rule, "train.epochs": 1}
    copied = train(3, settings, folder="copied")
    monkeypatch.setattr(products, "MIN_DIRECT_ELEMENTS", 1)
    direct = train(3, settings)
    assert direct.trainer.task.replica.own_passes._direct
    assert direct.sha == copied.sha
