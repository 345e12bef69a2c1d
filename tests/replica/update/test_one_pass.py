"""An update of whole parameters in one pass gives torch's weights and state."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lazy_gradients import LAZY_GRADIENTS
from torch.optim import SGD, Adam, AdamW
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.base.errors import CheckpointError
from arignote.replica.torch_replica import TorchReplica
from arignote.replica.update import one_pass


@pytest.mark.parametrize(
    ("kind", "dtype", "uses_one_pass"),
    [
        (SGD, torch.float32, True),
        (partial(SGD, momentum=0.9, nesterov=True), torch.float32, True),
        (Adam, torch.float64, True),
        (AdamW, torch.float32, True),
        (AdamW, torch.bfloat16, False),
        (partial(Adam, amsgrad=True), torch.float32, False),
    ],
)
def test_step_matches_torch_bit_for_bit(kind, dtype, uses_one_pass):
    def train(step):
        random = partial(torch.randn, generator=torch.Generator().manual_seed(0), dtype=dtype)
        unused, *weights = map(random, [(2,), (one_pass.MIN_ELEMENTS // 7, 7), (5, 3, 3), ()])
        optimizer, calls = kind([unused, *weights], lr=0.1, weight_decay=0.01), []
        optimizer.register_step_pre_hook(lambda *_: calls.append("step"))
        for _ in range(3):
            for weight in weights:
                weight.grad = random(weight.shape)
            step(optimizer)
        return [unused, weights, optimizer.state_dict()["state"]], calls

    (ours, calls), (theirs, _) = train(one_pass.step), train(lambda optimizer: optimizer.step())
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    # Where the processor rounds differently, torch's own update runs.
    if torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512"):
        assert (not calls) == uses_one_pass


def large_replica(order=1):
    layer = torch.nn.Linear(1024, 1024)
    optimizer = Adam(list(layer.parameters())[::order])
    return TorchReplica(layer, optimizer, allocate=lambda n, dtype, _: torch.zeros(n, dtype=dtype))


def test_step_hooks_still_run():
    replica, calls = large_replica(), []
    for register in (replica.optimizer.register_step_post_hook, register_optimizer_step_post_hook):
        with register(lambda *_: calls.append("hook")):
            replica.update()
            assert "step hooks" in replica.reason_not_to_shard()
    assert len(calls) == 2


def test_a_learning_rate_in_a_tensor_is_left_to_torch():
    assert not one_pass.supports(Adam([torch.zeros(1)], lr=torch.tensor(0.1)))


def test_the_state_of_other_parameters_is_refused():
    saved, reordered = large_replica(), large_replica(order=-1)
    saved.update()
    with pytest.raises(
        CheckpointError, match=r"shape \(1024,\), but .* checkpoint has shape \(1024, 1024\)"
    ):
        reordered.load_optimizer_state(saved.optimizer_state())
    reordered.optimizer.load_state_dict(saved.optimizer.state_dict())
    with pytest.raises(RuntimeError, match="shape"):
        reordered.update()


@pytest.mark.parametrize(("make", "value"), LAZY_GRADIENTS)
def test_a_lazy_gradient_is_applied_by_value(make, value):
    weight = torch.zeros(one_pass.MIN_ELEMENTS, requires_grad=True)
    weight.grad = make(weight)
    one_pass.step(SGD([weight], lr=1.0))
    assert (weight == -value).all()
