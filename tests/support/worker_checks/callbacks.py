"""Test future callbacks that launch further collectives, as PyTorch's `powerSGD_hook` does."""

import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd
from torch.nn.parallel import DistributedDataParallel


def check_order() -> None:
    """Check that callbacks work whether they are attached before or after a collective ends."""
    rank, size = dist.get_rank(), dist.get_world_size()

    def reduce_again(future: torch.futures.Future) -> torch.Tensor:
        time.sleep(0.001 * rank)
        (total,) = future.value()
        dist.all_reduce(total)
        return dist.all_reduce(total, async_op=True).get_future().wait()[0]

    for turn in range(30):
        first, second, third = torch.ones(3), torch.full((3,), 5.0), torch.full((3,), 7.0)
        future = dist.all_reduce(first, async_op=True).get_future()
        if turn % size == rank:
            time.sleep(0.005)
        following = future.then(reduce_again).then(lambda future: future.value() + 1)
        work = dist.all_reduce(second, async_op=True) if turn % 2 else None
        dist.all_reduce(third)
        assert following.wait().tolist() == [size**3 + 1] * 3
        assert third.tolist() == [7 * size] * 3
        if work:
            work.wait()
            assert second.tolist() == [5 * size] * 3


def train(powersgd_rank: int) -> torch.Tensor:
    """Train with PowerSGD of the given rank (0 disables it) and return the final weights."""
    torch.manual_seed(0)
    # Such small buckets hold one layer each.
    layers = [nn.Linear(12, 40), nn.Tanh(), nn.Linear(40, 20), nn.Tanh(), nn.Linear(20, 12)]
    model = DistributedDataParallel(nn.Sequential(*layers).double(), bucket_cap_mb=0.001)
    if powersgd_rank:
        state = powersgd.PowerSGDState(
            None,
            powersgd_rank,
            start_powerSGD_iter=2,
            min_compression_rate=0,
            orthogonalization_epsilon=0,
        )
        model.register_comm_hook(state, powersgd.powerSGD_hook)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    random = torch.Generator().manual_seed(dist.get_rank())
    for _ in range(10):
        inputs = torch.randn(32, 12, generator=random, dtype=torch.float64)
        optimizer.zero_grad()
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
    return torch.cat([p.detach().view(-1) for p in model.parameters()])


def check_powersgd() -> None:
    """Check that full-rank PowerSGD is lossless, and that workers agree at a low rank."""
    plain, full, low = train(0), train(20), train(1)
    torch.testing.assert_close(full, plain)
    assert not torch.allclose(low, plain)
    weights = [torch.empty_like(low) for _ in range(dist.get_world_size())]
    dist.all_gather(weights, low)
    assert all(torch.equal(low, other) for other in weights)


dist.init_process_group("arignote")
check_order()
check_powersgd()
dist.destroy_process_group()
