"""What the rule auto makes of a script's first steps, without any workers."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import AdamW, RMSprop

from arignote.base import accelerator
from arignote.unchanged.auto import memory_check
from arignote.unchanged.auto.eligibility import Watch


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
        ([[0, 1], [0], [0, 1]], "one of the optimizers is not called in every step"),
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


@pytest.mark.parametrize(
    ("dtype", "kinds", "hosts", "frees_buckets", "per_weight"),
    [
        (torch.float32, [AdamW], 2, False, 4 + 1),
        (torch.float32, [AdamW], 2, True, 4 + 1 - 4),
        (torch.bfloat16, [AdamW], 4, True, 6 + 2 - 2),
        (torch.float32, [RMSprop], 2, False, 8 + 1),
        (torch.bfloat16, [AdamW, AdamW], 64, False, 8 + 4),
    ],
)
def test_the_memory_of_a_hand_over_is_the_manuals(dtype, kinds, hosts, frees_buckets, per_weight):
    weights = [nn.Parameter(torch.ones(100, dtype=dtype))]
    optimizers = [kind(weights) for kind in kinds]
    needed = memory_check.needed_bytes(weights, optimizers, hosts, frees_buckets=frees_buckets)
    assert needed == 100 * per_weight


def test_the_cache_counts_as_free_beyond_the_peak_of_a_step(monkeypatch):
    allocator = SimpleNamespace(memory_reserved=lambda _: 900, max_memory_allocated=lambda _: 700)
    monkeypatch.setattr(torch, "get_device_module", lambda _: allocator)
    monkeypatch.setattr(accelerator, "memory_bytes", lambda _: (30, 1000))
    assert memory_check.spare_bytes(torch.device("cuda", 0)) == 230


@pytest.mark.parametrize(("is_integrated", "spare"), [(0, 230), (1, 700)])
def test_the_page_cache_counts_as_free_on_an_integrated_gpu(monkeypatch, is_integrated, spare):
    allocator = SimpleNamespace(memory_reserved=lambda _: 900, max_memory_allocated=lambda _: 700)
    properties = SimpleNamespace(is_integrated=is_integrated)
    monkeypatch.setattr(torch, "get_device_module", lambda _: allocator)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (30, 2000))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=500))
    assert memory_check.spare_bytes(torch.device("cuda", 0)) == spare
