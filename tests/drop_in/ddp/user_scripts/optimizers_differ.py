"""Loops whose workers have different optimizers or weights: `optimizers_differ.py NAME...`."""

import gc
import os
import sys
from contextlib import contextmanager, nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW

from arignote.base.errors import UserError
from arignote.drop_in.checks import same_optimizers

dist.init_process_group("gloo")
rank = dist.get_rank()
is_last = rank == dist.get_world_size() - 1
IS_SHARDED = bool(os.environ.get("SHARDED"))
IS_TRICKLE = "trickle" in os.environ["ARIGNOTE_RULE"]
same_optimizers._WAIT_SECONDS = 600  # A busy machine must not change the outcome.


def build(**options):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))
    torch.manual_seed(rank)
    if IS_SHARDED:
        from torch.distributed.fsdp import fully_shard

        return fully_shard(net)
    return DistributedDataParallel(net, **options)


def backward(model):
    model.zero_grad()
    (model(torch.randn(4, 8)) - 1).square().mean().backward()


def train(model, optimizer, steps=3, before_step=lambda step: None):
    for step in range(steps):
        backward(model)
        before_step(step)
        optimizer.step()


def weights(model):
    parts = (one.to_local() if IS_SHARDED else one for one in model.parameters())
    return torch.cat([part.detach().flatten() for part in parts])


def are_equal(model):
    first = weights(model)
    dist.broadcast(first, 0)
    distance = (first - weights(model)).abs().max()
    dist.all_reduce(distance, dist.ReduceOp.MAX)
    return distance < 1e-5


@contextmanager
def stops_before_update(model, words):
    before = weights(model)
    with pytest.raises(UserError, match=f"would train different models, because {words}"):
        yield
    assert torch.equal(weights(model), before)


@contextmanager
def short_wait():
    same_optimizers._WAIT_SECONDS = 0.2
    yield
    same_optimizers._WAIT_SECONDS = 600


def set_rate(optimizer, rate):
    optimizer.param_groups[0]["lr"] = rate


def resume(optimizer, steps):
    for parameter in optimizer.param_groups[0]["params"]:
        moments = {name: torch.zeros_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
        optimizer.state[parameter] = {"step": torch.tensor(float(steps)), **moments}


# Scripts that must stop


def other_rate():
    model = build()
    words = "lr in parameter group 0 of SGD is 0.1 for worker 0 on a, but 0.2 for worker 1 on b"
    with stops_before_update(model, words):
        train(model, SGD(model.parameters(), 0.1 + 0.1 * rank))


def one_host_resumes():
    model = build()
    optimizer = AdamW(model.parameters())
    if rank == 0:
        resume(optimizer, 30)
    with stops_before_update(model, "the step count of AdamW is 30 for worker 0 on a, but 0 "):
        train(model, optimizer)


def other_rate_with_closure():
    model = build()
    optimizer = SGD(model.parameters(), 0.1 + rank)
    with stops_before_update(model, "lr"):
        optimizer.step(closure=lambda: backward(model))


def warmup_to_other_rate():
    model = build()
    optimizer = SGD(model.parameters(), 1.0)
    with stops_before_update(model, "lr .* is 0.1 .* but 0.2"):
        train(model, optimizer, 3, lambda step: set_rate(optimizer, step // 2 * (1 + rank) / 10))


def second_model_differs():
    generator, critic = build(), build()
    optimizers = SGD(generator.parameters(), 0.1), AdamW(critic.parameters(), betas=(rank / 2, 0.9))
    train(generator, optimizers[0])
    with stops_before_update(critic, r"betas .* is \(0, 0.9\) .* but \(0.5, 0.9\)"):
        train(critic, optimizers[1])


def rates_differ_later():
    model = build()
    optimizer = SGD(model.parameters(), 0.1)
    train(model, optimizer)
    set_rate(optimizer, 0.1 / (1 + 9 * rank))
    with pytest.raises(UserError, match=r"have diverged, and lr .* is 0\.1 .* but 0\.01 "):
        train(model, optimizer, 20)


# Scripts that must go on


def other_hardware():
    model = build()
    rate = torch.tensor(0.01) if is_last else 0.01
    optimizer = AdamW(model.parameters(), rate, fused=True if rank == 0 else None)
    resume(optimizer, 30)
    train(model, optimizer)


def rate_is_set_after_backward():
    model = build()
    optimizer = SGD(model.parameters(), 1.0 + rank)
    train(model, optimizer, 3, lambda _: set_rate(optimizer, 0.1))


def optimizer_of_other_parameters():
    model, own = build(), nn.Parameter(torch.ones(1))
    train(model, SGD(model.parameters(), 0.1), 3, lambda _: SGD([own], 1.0 + rank).step())


def sharded_optimizer():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = build()
    train(model, ZeroRedundancyOptimizer(model.parameters(), AdamW, lr=0.1), 10)
    assert are_equal(model)


def only_rank_0_steps():
    model = build()
    optimizer = SGD(model.parameters(), 0.1 + rank)
    with short_wait():
        for _ in range(10):
            backward(model)
            if rank == 0:
                optimizer.step()
            for parameter in model.parameters():
                dist.broadcast(parameter.data, 0)


def scaler_skips_first_step():
    """Under trickle, only one worker skips, and the scheduler has moved on by its first step."""
    model, scaler = build(), torch.amp.GradScaler("cpu")
    optimizer = SGD(model.parameters(), 0.1)
    with short_wait():
        for step in range(4):
            set_rate(optimizer, 0.01 * (step + 1))
            model.zero_grad()
            factor = torch.inf if is_last and step == 0 else 1
            scaler.scale(model(torch.randn(4, 8)).square().mean() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    assert (scaler.get_scale() < 2**16) == (is_last or not IS_TRICKLE)


def worker_without_batches():
    model = build()
    with short_wait(), model.join():
        train(model, SGD(model.parameters(), 0.1), 0 if is_last else 5)
    assert are_equal(model)


def subgroups():
    groups = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])]
    model = build(process_group=groups[rank % 2])
    optimizer = SGD(model.parameters(), 0.1 / (1 + rank % 2))
    train(model, optimizer)
    model.module[0].bias.data += rank
    train(model, optimizer, 20)
    everyone = [torch.empty_like(weights(model)) for _ in range(4)]
    dist.all_gather(everyone, weights(model))
    assert [torch.equal(everyone[rank], one) for one in everyone] == [
        other % 2 == rank % 2 for other in range(4)
    ]


def weights_diverge():
    model = build()
    optimizer = AdamW(model.parameters(), 0.01)
    for steps in (3, 12):
        train(model, optimizer, steps)
        model.module[0].bias.data += rank
        assert not are_equal(model)
        train(model, optimizer, 30)
        assert are_equal(model)


def weights_differ_within_a_pass():
    model = build()
    optimizer = SGD(model.parameters(), 0.1)
    for _ in range(10):
        model.module[2].bias.data += rank
        backward(model)
        model.module[2].bias.data -= rank
        optimizer.step()
    assert are_equal(model)


def updates_are_rounded_differently():
    model = build()
    optimizer = SGD(model.parameters(), 0.1)

    def round_gradients(_):
        for parameter in model.parameters():
            parameter.grad *= 1 + 0.01 * torch.randn_like(parameter)

    train(model, optimizer, 35, round_gradients)


def local_steps():
    """A broadcast would discard what this worker has learned from its own batches."""
    model = build()
    optimizer = SGD(model.parameters(), 0.1)
    for step in range(18):
        before = weights(model)
        with model.no_sync() if step % 3 else nullcontext():
            backward(model)
        assert torch.equal(weights(model), before)
        optimizer.step()


for name in sys.argv[1:]:
    sys.stderr.write(f"case {name}\n")
    globals()[name]()
    gc.collect()
    dist.barrier()
