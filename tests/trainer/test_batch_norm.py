"""Synchronized batch norm equals torch's layer on the whole batch, in every derivative."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.comm.serial import SerialCommunicator
from arignote.engine.batch_norm import (
    SynchronizedBatchNorm,
    synchronize_batch_norm,
    synchronized_class,
)


class Own(nn.BatchNorm1d):
    """A user's own layer."""


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = self.second = nn.BatchNorm1d(3)
        self.frozen = nn.BatchNorm1d(3).requires_grad_(False)
        self.wide = nn.BatchNorm1d(3).double()
        self.own = Own(3)
        self.bare = nn.BatchNorm1d(3, affine=False, track_running_stats=False, momentum=None)


def test_shared_frozen_and_custom_layers_are_preserved() -> None:
    net = Net()
    before = dict(net.named_parameters())
    synchronize_batch_norm(net, SerialCommunicator())
    assert net.first is net.second
    assert isinstance(net.first, SynchronizedBatchNorm)
    assert isinstance(net.bare, SynchronizedBatchNorm)
    assert type(net.own) is Own
    after = dict(net.named_parameters())
    assert after.keys() == before.keys()
    assert all(after[name] is before[name] for name in before)
    assert not net.frozen.weight.requires_grad
    assert net.wide.weight.dtype == torch.float64


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(3), nn.BatchNorm1d(3, momentum=None)])
def test_one_worker_equals_torchs_own_layer(layer: nn.BatchNorm1d) -> None:
    reference = nn.BatchNorm1d(3, momentum=layer.momentum).double()
    ours = layer.double()
    synchronize_batch_norm(ours, SerialCommunicator())
    for _ in range(3):
        x = torch.randn(5, 3, dtype=torch.float64, requires_grad=True)
        y = x.detach().clone().requires_grad_()
        left, right = ours(x), reference(y)
        assert torch.allclose(left, right, rtol=1e-12)
        left.pow(3).sum().backward()
        right.pow(3).sum().backward()
        assert x.grad is not None
        assert y.grad is not None
        assert torch.allclose(x.grad, y.grad, rtol=1e-9, atol=1e-12)
    for (name, a), b in zip(
        ours.state_dict().items(), reference.state_dict().values(), strict=True
    ):
        assert torch.allclose(a, b, rtol=1e-12), name


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.Linear(3, 4), nn.BatchNorm1d(4, affine=False), nn.ELU(inplace=True)),
        *(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 1)),
    ).double()


def written_out(layer, x):
    """Batch norm in elementary operations, since the third derivative of torch's is not exact."""
    normal = (x - x.mean(0)) * (x.var(0, correction=0) + layer.eps).rsqrt()
    return normal * layer.weight + layer.bias if layer.affine else normal


def gradients(net, x, order, how):
    """The gradient of a loss on the outputs (order 1), or on their derivatives by the input."""
    x = x.clone().requires_grad_()
    values = net(x)
    for _ in range(order - 1):
        (values,) = torch.autograd.grad(values.sin().sum(), x, create_graph=True)
    loss, parameters = (values - 1).square().mean(), list(net.parameters())
    if how == "backward":
        loss.backward()
        return [parameter.grad for parameter in parameters]
    return torch.autograd.grad(loss, parameters, create_graph=how == "create_graph")


@pytest.mark.parametrize("how", ["backward", "grad", "create_graph"])
@pytest.mark.parametrize("order", [1, 2, 3])
@pytest.mark.parametrize("rows", [(3, 3), (4, 1, 2), (4, 3, 0)])
def test_derivatives_are_those_of_the_whole_batch(rows, order, how, monkeypatch) -> None:
    nets, x = [network() for _ in rows], torch.randn(sum(rows), 3, dtype=torch.float64)
    monkeypatch.setattr(nn.BatchNorm1d, "forward", written_out)
    expected = gradients(network(), x, order, how)

    def work(comm):
        net, own = nets[comm.rank], x.split(rows)[comm.rank]
        synchronize_batch_norm(net, comm)
        net[1].counts = net[4].counts = bool(len(own))
        # A batch that does not count must not reach the others, whatever it holds.
        return gradients(net, own if len(own) else x * torch.nan, order, how)

    found = run_threads(thread_comms(len(rows)), work)
    for index, wanted in enumerate(expected):
        mean = sum(own[index] * n for own, n in zip(found, rows, strict=True) if n) / sum(rows)
        torch.testing.assert_close(mean, wanted, rtol=1e-9, atol=1e-9)


def test_the_share_of_a_worker_need_not_follow_its_rows() -> None:
    rows, shares = (4, 2), (0.5, 1.5)
    nets, alone, x = [network(), network()], network(), torch.randn(6, 3, dtype=torch.float64)
    losses = [part.square().mean() for part in alone(x).split(rows)]
    sum(loss * share for loss, share in zip(losses, shares, strict=True)).backward()

    def work(comm):
        net = nets[comm.rank]
        synchronize_batch_norm(net, comm)
        net[1].share = net[4].share = lambda: shares[comm.rank]
        net(x.split(rows)[comm.rank]).square().mean().backward()
        return net[0].weight.grad * shares[comm.rank]

    torch.testing.assert_close(sum(run_threads(thread_comms(2), work)), alone[0].weight.grad)


def test_a_copy_stays_synchronized_and_a_pickle_holds_torchs_layer() -> None:
    net, comm = network(), SerialCommunicator()
    synchronize_batch_norm(net, comm)
    net[4].share = lambda: 1.0
    net(torch.randn(5, 3, dtype=torch.float64))
    copied, pickled = copy.deepcopy(net), pickle.dumps(net)
    assert type(copied[4]) is SynchronizedBatchNorm
    assert (copied[4].comm, copied[4].share) == (comm, net[4].share)
    assert copied[4].weight is not net[4].weight
    assert b"arignote" not in pickled
    loaded = pickle.loads(pickled)
    assert type(loaded[4]) is nn.SyncBatchNorm
    assert loaded[1].weight is None
    for other in (copied, loaded):
        torch.testing.assert_close(other.state_dict(), net.state_dict(), rtol=0, atol=0)


def test_a_subclass_that_would_see_only_its_own_batch_is_refused():
    class ByName(nn.SyncBatchNorm):
        def forward(self, inputs):
            return nn.SyncBatchNorm.forward(self, inputs).relu()

    with pytest.raises(UserError, match=r"ByName is a SyncBatchNorm .* Call super\(\).forward"):
        synchronized_class(ByName)
