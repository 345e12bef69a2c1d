"""`beside.py CASE...`: scripts in which NCCL serves more than one module, GPU or process group.

No worker makes its GPU the current one. The simulated NCCL fails where a real one may deadlock.
"""

import sys
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn

import arignote
from arignote.base import accelerator
from arignote.base.internals.nccl import open_backend
from arignote.exchange.overlap import Overlap
from common import difference, report, simulation

RANK, SIZE = arignote.rank(), arignote.size()
DEVICE = torch.device("cuda", RANK)
STEPS, OVERLAP = 3, "bsp:overlap=on"


class Branches(nn.Module):
    """Only worker 0 uses `extra`, so only there is the bucket ready during backward."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.main, self.extra = nn.Linear(6, 6), nn.Linear(6, 6)

    def forward(self, x, rank):
        x = self.main(x.to(self.main.weight.device)).tanh()
        x = x.to(self.extra.weight.device)
        return self.extra(x) if rank == 0 else x


def batch(step, rank):
    return torch.randn(4, 6, generator=torch.Generator().manual_seed(step * SIZE + rank))


def flat(modules):
    return torch.cat([p.detach().cpu().flatten() for one in modules for p in one.parameters()])


def sgd(module):
    return torch.optim.SGD(module.parameters(), lr=0.1)


def train(modules, optimizers, ranks, around=lambda x: x):
    """Train the modules in a row; `around` gets their input, whose gradient is computed last."""
    for step in range(STEPS):
        losses = []
        for rank in ranks:
            x = around(batch(step, rank).requires_grad_().to(modules[0].main.weight.device))
            for module in modules:
                x = module(x, rank)
            losses.append(x.square().mean())
        (sum(losses) / len(losses)).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def attached(modules, rule=OVERLAP, **options):
    """Return the difference to one process, and the buckets that began during backward."""
    optimizers, early, start_rest = [*map(sgd, modules)], [], Overlap.start_rest
    replicas = [arignote.attach(*pair, rule=rule) for pair in zip(modules, optimizers, strict=True)]

    def counting(overlap, samples):
        early.extend(overlap._rounds[1:])
        start_rest(overlap, samples)

    with patch.object(Overlap, "start_rest", counting):
        train(modules, optimizers, [RANK], **options)
    for replica in replicas:
        replica.close()
    alone = [Branches(seed) for seed in range(len(modules))]
    train(alone, [*map(sgd, alone)], range(SIZE))
    return {"difference": difference(flat(modules), flat(alone)), "early": len(early)}


def on_gpu(count):
    return [Branches(seed).to(DEVICE) for seed in range(count)]


def one_module():
    return attached(on_gpu(1))


def two_modules():
    return attached(on_gpu(2))


def two_gpus():
    module = Branches(0).to(DEVICE)
    module.extra.to(torch.device("cuda", RANK + SIZE))
    return attached([module])


def generators():
    """Whether a checkpoint has the generator of the model's GPU."""
    module = Branches(0).to(DEVICE)
    arignote.save(Path("generators"), model=module)
    saved = accelerator.torch.cuda.get_rng_state(DEVICE)
    torch.rand(1, device=DEVICE)
    arignote.load(Path("generators"), model=module)
    is_restored = accelerator.torch.cuda.get_rng_state(DEVICE).equal(saved)
    return {"restored": all(arignote.allgather_object(is_restored))}


def with_sums(start_sum, *, in_backward, rule=OVERLAP):
    """Train while the script sums on a group of its own, and waits for that only at the end."""
    sums = []

    def start(*_):
        ones = torch.ones(3, device=DEVICE)
        sums.append((ones, start_sum(ones)))

    def around(x):
        x.register_hook(start) if in_backward else start()
        return x

    found = attached(on_gpu(1), rule, around=around)
    for _, work in sums:
        work.wait()
    return found | {"sums": [float(total[0]) for total, _ in sums]}


def with_our_backend(**options):
    dist.init_process_group("arignote", init_method="mpi://")
    dist.all_reduce(torch.ones(1, device=DEVICE))
    found = with_sums(lambda ones: dist.all_reduce(ones, async_op=True), **options)
    # The imitation of NCCL reads its data from worker 0's store, which must outlive those reads.
    arignote.barrier()
    dist.destroy_process_group()
    return found


def sums_in_forward():
    return with_our_backend(in_backward=False)


def sums_in_backward():
    return with_our_backend(in_backward=True)


def sums_during_a_round():
    return with_our_backend(in_backward=False, rule="streaming-diloco:period=2,fragments=1,delay=1")


def torchs_backend():
    """The simulation has no backend "nccl", so there a group only claims to be one."""
    dist.init_process_group("arignote" if simulation else "nccl", init_method="mpi://")
    group = dist.group.WORLD
    if simulation:
        store = dist.PrefixStore("own", group.get_group_store())
        group = open_backend(store, RANK, SIZE, 30, DEVICE)

    def start_sum(ones):
        work = group.allreduce([ones])
        work.wait()
        return work

    config = "cuda:nccl" if simulation else dist.get_backend_config()
    with patch.object(dist, "get_backend_config", lambda: config):
        found = with_sums(start_sum, in_backward=True)
    arignote.barrier()
    if simulation:
        group.shutdown()
    dist.destroy_process_group()
    return found


report(RANK, {name: globals()[name]() for name in sys.argv[1:]})
