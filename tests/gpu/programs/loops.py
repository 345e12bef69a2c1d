"""A script's own loop on GPUs, with `attach` and with the backend, against one process on a CPU."""

import copy
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import arignote
from arignote.base import accelerator
from common import counted, difference, machine_with, report, simulation

RANK, SIZE, DEVICE = arignote.rank(), arignote.size(), arignote.device()
STEPS = 4


def build(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8, bias=False), *middle, nn.Tanh(), nn.Linear(8, 1))


def flat(module):
    return torch.cat([value.cpu().double().flatten() for value in module.state_dict().values()])


def train(module, optimizer, steps, found=None):
    """With `found`, on this worker's part of each batch."""
    for step in steps:
        batch = torch.randn(4 * SIZE, 6, generator=torch.Generator().manual_seed(step))
        if found is not None:
            batch = batch.tensor_split(SIZE)[RANK].to(DEVICE)
        with counted(found if found is not None and step > steps[0] else {}):
            optimizer.zero_grad()
            module(batch).square().mean().backward()
            optimizer.step()


def sgd(module):
    return torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9)


def alone(module):
    train(module, sgd(module), range(STEPS))
    return flat(module)


def attached(module, reference, **options):
    found, module = {}, module.to(DEVICE)
    if hasattr(module, "on_the_host"):
        module.on_the_host = module.on_the_host.cpu()
    again, optimizer = copy.deepcopy(module), sgd(module)
    replica = arignote.attach(module, optimizer, **options)
    train(module, optimizer, range(2), found)
    arignote.save(Path("loop"), model=module, optimizer=optimizer)
    train(module, optimizer, range(2, STEPS), found)
    replica.close()
    optimizer = sgd(again)
    replica = arignote.attach(again, optimizer, **options)
    arignote.load(Path("loop"), model=again, optimizer=optimizer)
    train(again, optimizer, range(2, STEPS), {})
    replica.close()
    found["resumes"] = torch.equal(flat(again), flat(module))
    return found | {"difference": difference(flat(module), alone(reference))}


def with_a_buffer():
    module = build()
    module.register_buffer("on_the_host", torch.ones(3))
    return module


def collectives(device):
    """What is wrong after some collectives, and how many bytes they have copied to the host."""
    own = torch.arange(2.0 * SIZE, device=device) + RANK
    everyone = [torch.arange(2.0 * SIZE) + rank for rank in range(SIZE)]
    total, largest, first = own.clone(), own.clone(), own.clone()
    whole, part, found = own.new_empty(len(own) * SIZE), own.new_empty(2), {}
    listed = [torch.empty_like(own) for _ in range(SIZE)]
    strided, at_root, swapped = torch.stack([own, own], 1), own.clone(), torch.empty_like(own)
    with counted(found):
        dist.all_reduce(total)
        dist.all_reduce(strided[:, 0], async_op=True).wait()
        dist.reduce(at_root, 0)
        dist.all_to_all_single(swapped, own)
        dist.all_reduce(largest, dist.ReduceOp.MAX, async_op=True).wait()
        dist.broadcast(first, SIZE - 1)
        dist.all_gather(listed, own)
        dist.all_gather_into_tensor(whole, own)
        dist.reduce_scatter_tensor(part, own)
    # NCCL has no such operation, and no tags.
    bits, message = torch.tensor([1 << RANK] * 3, device=device), own.clone()
    dist.all_reduce(bits, dist.ReduceOp.BOR, async_op=True).wait()
    if RANK < 2:
        (dist.recv if RANK == 0 else dist.send)(message, 1 - RANK, tag=7)
    pairs = {
        "sum": (total, sum(everyone)),
        "strided": (strided, torch.stack([sum(everyone), everyone[RANK]], 1)),
        "reduce": (at_root, sum(everyone) if RANK == 0 else everyone[RANK]),
        "all_to_all": (swapped, torch.cat([one.view(SIZE, 2)[RANK] for one in everyone])),
        "max": (largest, everyone[-1]),
        "broadcast": (first, everyone[-1]),
        "all_gather": (torch.cat(listed), torch.cat(everyone)),
        "into one": (whole, torch.cat(everyone)),
        "reduce_scatter": (part, sum(everyone).view(SIZE, 2)[RANK]),
        "or": (bits, torch.full((3,), 2**SIZE - 1)),
        "message": (message, everyone[max(RANK, 1)]),
    }
    return found | {"wrong": [n for n, (got, right) in pairs.items() if not got.cpu().equal(right)]}


def ddp():
    module = build().to(DEVICE)
    wrapped, found = nn.parallel.DistributedDataParallel(module), {}
    train(wrapped, sgd(module), range(STEPS), found)
    return found | {"difference": difference(flat(module), alone(build()))}


results = {
    "default": attached(build(), build()),
    "overlap": attached(build(), build(), rule="bsp:overlap=on"),
    "asa": attached(build(), build(), exchange="asa"),
    "weights": attached(build(), build(), rule="local-sgd:period=1"),
    "a buffer on the host": attached(with_a_buffer(), with_a_buffer()),
    "batch norm": attached(build(nn.SyncBatchNorm(8)), build(nn.BatchNorm1d(8))),
}
dist.init_process_group("arignote")
results |= {"collectives": collectives(DEVICE), "ddp": ddp()}
# The imitation of NCCL reads its data from worker 0's store, which must outlive those reads.
arignote.barrier()
dist.destroy_process_group()
if simulation:
    results["left"] = simulation.machine.nccl_groups, sorted(simulation.machine.contexts)
dist.init_process_group("arignote", init_method="mpi://")
accelerator.use(torch.device("cuda", 0))
results["collectives on one GPU"] = collectives(torch.device("cuda", 0))
arignote.barrier()
dist.destroy_process_group()
# A script need not make its model's GPU the current one.
with machine_with(is_cuda_aware=True):
    for route in ("asa", "allreduce"):
        results[f"{route}, not current"] = attached(build(), build(), exchange=route)
report(RANK, results)
