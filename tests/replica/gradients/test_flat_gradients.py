"""Flat gradient vectors hold what `.grad` would, however users handle their gradients."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from lazy_gradients import LAZY_GRADIENTS
from torch import nn

from arignote.base.errors import UserError
from arignote.replica.gradients.flat import FlatGradients
from arignote.replica.gradients.passes import OwnPasses
from arignote.replica.torch_replica import flatten


def plain(elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    return torch.zeros(elements, dtype=dtype, device=device)


class Net(nn.Module):
    """Parameters of many kinds: shared, frozen, unused, not contiguous, a scalar, float64."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.conv = nn.Conv2d(3, 5, 3, padding=1).to(memory_format=torch.channels_last)
        self.first = nn.Linear(5, 5)
        self.second = nn.Linear(5, 5)
        self.second.weight = self.first.weight
        self.frozen = nn.Parameter(torch.full((5,), 2.0), requires_grad=False)
        self.unused = nn.Parameter(torch.ones(3))
        self.scale = nn.Parameter(torch.tensor(0.7))
        self.slanted = nn.Parameter(torch.randn(7, 5).t())
        self.wide = nn.Linear(7, 2, dtype=torch.float64)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.conv(x.to(memory_format=torch.channels_last)).mean((2, 3))
        hidden = self.second(torch.tanh(self.first(hidden))) * self.frozen * self.scale
        return self.wide((hidden @ self.slanted).double())


def trained(module: nn.Module) -> list[nn.Parameter]:
    return [p for p in module.parameters() if p.requires_grad]


def contiguous(module: nn.Module) -> nn.Module:
    """As `TorchReplica` does first of all: another layout gives other bits."""
    flatten(trained(module), plain)
    return module


def flat(module: nn.Module) -> FlatGradients:
    gradients = FlatGradients(trained(contiguous(module)), plain, as_in_torch=False)
    gradients.passes = OwnPasses(gradients)
    return gradients


def inputs(seed: int) -> torch.Tensor:
    return torch.randn(4, 3, 6, 6, generator=torch.Generator().manual_seed(seed))


def backward(module: nn.Module, seed: int = 1) -> None:
    module(inputs(seed)).square().mean().backward()


def assert_equal_to(module: nn.Module, gradients: FlatGradients, wanted: nn.Module) -> None:
    """All gradients are the flat vectors' views, and hold what torch's own do (none: zero)."""
    starts = dict.fromkeys(range(len(gradients.vectors)), 0)
    dtypes = [vector.dtype for vector in gradients.vectors]
    for ours, theirs in zip(trained(module), trained(wanted), strict=True):
        number = dtypes.index(ours.dtype)
        vector, start = gradients.vectors[number], starts[number]
        starts[number] += ours.numel()
        value = torch.zeros_like(theirs) if theirs.grad is None else theirs.grad
        part = vector[start : start + ours.numel()].view(ours.shape)
        assert ours.grad is not None
        assert ours.grad.data_ptr() == part.data_ptr() and ours.grad.is_contiguous()
        assert torch.equal(part, value)
    assert list(starts.values()) == [vector.numel() for vector in gradients.vectors]


@pytest.fixture
def both() -> tuple[Net, FlatGradients, Net]:
    module, reference = Net(), Net()
    return module, flat(module), contiguous(reference)


def test_gradients_are_views_of_the_vectors_after_backward(both: Any) -> None:
    module, gradients, reference = both
    assert [vector.dtype for vector in gradients.vectors] == [torch.float32, torch.float64]
    for seed in range(3):
        gradients.zero()
        backward(module, seed)
        for parameter in trained(module):
            if parameter is not module.unused:
                assert any(
                    parameter.grad.untyped_storage().data_ptr()
                    == vector.untyped_storage().data_ptr()
                    for vector in gradients.vectors
                )
        gradients.collect()
        reference.zero_grad()
        backward(reference, seed)
        assert_equal_to(module, gradients, reference)


def test_several_backwards_add_up_as_in_torch(both: Any) -> None:
    module, gradients, reference = both
    for _ in range(2):
        gradients.zero()
        reference.zero_grad()
        for seed in range(3):
            backward(module, seed)
            backward(reference, seed)
        gradients.collect()
        assert_equal_to(module, gradients, reference)


@pytest.mark.parametrize("set_to_none", [True, False])
def test_torchs_own_zero_grad(both: Any, set_to_none: bool) -> None:
    module, gradients, reference = both
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for seed in range(3):
        optimizer.zero_grad(set_to_none=set_to_none)
        reference.zero_grad(set_to_none=set_to_none)
        backward(module, seed)
        backward(reference, seed)
        gradients.collect()
        assert_equal_to(module, gradients, reference)


def test_unused_parameters_get_a_zero_gradient(both: Any) -> None:
    module, gradients, reference = both
    backward(module)
    gradients.collect()
    gradients.zero()
    # The vectors still hold the gradients of the last step; now only `scale` gets one.
    for net in (module, reference):
        net.zero_grad()
        net.scale.square().backward()
    gradients.collect()
    assert_equal_to(module, gradients, reference)
    gradients.zero()
    gradients.collect()
    assert not any(vector.any() for vector in gradients.vectors)
    # Frozen ones have none, before and after.
    assert module.frozen.grad is None


def test_assigned_gradients_are_collected(both: Any) -> None:
    module, gradients, reference = both
    gradients.zero()
    for net in (module, reference):
        backward(net)
        for number, parameter in enumerate(trained(net)):
            if number % 2:
                parameter.grad = torch.full_like(parameter, float(number))
        net.slanted.grad = torch.arange(35.0).view(7, 5).t()
        net.scale.grad = None
    gradients.collect()
    assert_equal_to(module, gradients, reference)


def test_in_place_changes_of_gradients_are_kept(both: Any) -> None:
    module, gradients, reference = both
    gradients.zero()
    for net in (module, reference):
        backward(net)
        torch.nn.utils.clip_grad_value_(net.parameters(), 1e-3)
        net.second.bias.grad.add_(1.0)
    gradients.collect()
    assert_equal_to(module, gradients, reference)


def test_an_assigned_gradient_tensor_is_copied(both: Any) -> None:
    module, gradients, _ = both
    kept = torch.ones_like(module.unused)
    module.unused.grad = kept
    gradients.collect()
    gradients.vectors[0].zero_()
    assert bool((kept == 1).all())


def test_hooks_of_users_still_run(both: Any) -> None:
    module, gradients, reference = both
    gradients.zero()
    for net in (module, reference):
        net.first.bias.register_hook(lambda gradient: 3 * gradient)
        backward(net)
    gradients.collect()
    assert_equal_to(module, gradients, reference)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision(dtype: torch.dtype) -> None:
    module = nn.Linear(6, 5).to(dtype)
    reference = copy.deepcopy(module)
    gradients = flat(module)
    gradients.zero()
    for net in (module, reference):
        net(torch.ones(2, 6, dtype=dtype)).float().square().sum().backward()
    gradients.collect()
    assert gradients.vectors[0].dtype == dtype
    assert_equal_to(module, gradients, reference)


def test_copies_of_the_module_do_not_write_into_its_vectors(both: Any) -> None:
    module, gradients, _ = both
    gradients.zero()
    gradients.collect()
    backward(copy.deepcopy(module))
    assert not any(vector.any() for vector in gradients.vectors)


def test_sparse_gradients_are_refused() -> None:
    module = nn.Embedding(10, 4, sparse=True)
    gradients = flat(module)
    gradients.zero()
    with pytest.raises(UserError, match=r"shape \(10, 4\) is sparse\. .*sparse=False"):
        module(torch.tensor([1, 2])).sum().backward()


def large_weight():
    """A weight that is large enough for its gradient to be copied with memmove."""
    return nn.Parameter(torch.ones(256, 256))


@pytest.mark.parametrize(("make", "value"), LAZY_GRADIENTS)
def test_a_lazy_gradient_is_copied_by_value(make, value):
    weight = large_weight()
    gradients = FlatGradients([weight], plain, as_in_torch=True)
    gradients.vectors[0].fill_(7)
    weight.grad = make(weight)
    gradients.collect()
    assert (gradients.vectors[0] == value).all()


def test_the_gradient_of_a_weight_that_has_shrunk_is_not_read_past_its_end():
    weight = large_weight()
    gradients = FlatGradients([weight], plain, as_in_torch=True)
    weight.data = weight.data[:2].clone()
    weight.sum().backward()
    with pytest.raises(RuntimeError, match="must match the size"):
        gradients.collect()


@pytest.mark.parametrize("size", [2, 256])
@pytest.mark.parametrize("set_to_none", [True, False])
def test_a_script_gets_the_mean_after_it_moves_its_model_to_shared_memory(size, set_to_none):
    module = nn.Linear(size, size, bias=False)
    gradients = FlatGradients([module.weight], plain, as_in_torch=True)
    for step in (1, 2, 3):
        module.zero_grad(set_to_none)
        (step * module.weight.sum()).backward()
        gradients.collect()
        gradients.vectors[0].div_(2)  # The other worker's gradient is zero.
        gradients.publish(None)
        assert (module.weight.grad == step / 2).all()
        module.share_memory()


def test_the_trainer_refuses_gradients_that_have_moved_to_shared_memory(both):
    module, gradients, _ = both
    module.share_memory()
    gradients.zero()
    with pytest.raises(UserError, match="moved to shared memory during training"):
        backward(module)


def test_gradients_that_are_not_exchanged_may_move_to_shared_memory(both):
    module, gradients, reference = both
    gradients.passes.close()
    module.share_memory()
    gradients.zero()
    for one in (module, reference):
        backward(one)
    gradients.collect()
    assert torch.equal(module.scale.grad, reference.scale.grad) and not module.unused.grad.any()


def test_without_hooks_gradients_are_not_copied(both: Any) -> None:
    module, gradients, reference = both
    gradients.passes.close()
    for seed in range(2):
        gradients.zero()
        reference.zero_grad()
        backward(module, seed)
        backward(reference, seed)
        computed = {p: p.grad for p in trained(module)}
        gradients.collect()
        for ours, theirs in zip(trained(module), trained(reference), strict=True):
            assert computed[ours] is None or ours.grad is computed[ours]
            value = torch.zeros_like(theirs) if theirs.grad is None else theirs.grad
            assert torch.equal(ours.grad, value)
        # Nothing was copied into the vectors.
        assert not any(vector.any() for vector in gradients.vectors)


class Listener:
    """Records its calls."""

    def __init__(self) -> None:
        self.calls: list[Any] = []

    def begin(self, samples: float) -> None:
        self.calls.append(samples)

    def ready(self, vector: int, start: int) -> None:
        self.calls.append((vector, start))


def test_a_listener_is_notified_once_per_gradient_after_begin() -> None:
    module = Net()
    gradients = flat(module)
    listener = gradients.listener = Listener()
    gradients.zero()
    backward(module, 1)
    assert listener.calls == []
    gradients.passes.backward(module(inputs(2)).square().mean(), 4.0)
    first, *others = listener.calls
    assert first == 4.0
    # Once for each parameter, also the shared one, but not the unused one.
    assert len(others) == len(set(others)) == len(trained(module)) - 1
    # The last layer's come first.
    assert others[0][0] == 1 and others[-1][0] == 0
    gradients.passes.end()
    backward(module, 3)
    assert len(listener.calls) == len(trained(module))
