"""What the rule auto makes of a script's first steps, without any workers."""

import pytest
import torch
from torch import nn

from arignote.drop_in.auto.eligibility import Watch


def obstacle_after(parameters, steps):
    """Each step lists the parameters whose optimizers take part in it."""
    optimizers = [torch.optim.SGD([one], 0.1) for one in parameters]
    watch = Watch(parameters)
    for step in steps:
        for number in step:
            watch.before_step(optimizers[number], has_closure=False)
            watch.before_update(optimizers[number])
            watch.after_update()
            watch.after_step(optimizers[number])
        watch.on_pass()
    return watch.obstacle()


@pytest.mark.parametrize(
    ("steps", "obstacle"),
    [
        ([[0, 1], [0, 1], [0, 1]], ""),
        ([[], [0], [0, 1], [], [1, 0]], ""),  # A GradScaler is finding its scale.
        ([[0, 1], [0], [0, 1]], "one of the optimizers is skipped in some steps"),
    ],
)
def test_an_optimizer_that_pauses_is_an_obstacle(steps, obstacle):
    assert obstacle_after([nn.Parameter(torch.ones(3)) for _ in range(2)], steps) == obstacle


class WithoutSlices(torch.Tensor):
    def __getitem__(self, index):
        raise NotImplementedError


def test_a_tensor_subclass_is_an_obstacle_before_its_weights_are_read():
    parameter = nn.Parameter(torch.ones(3).as_subclass(WithoutSlices))
    assert "tensor subclass" in obstacle_after([parameter], [[0], [0]])
