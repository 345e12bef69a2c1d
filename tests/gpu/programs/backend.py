"""Make the same calls of our backend with tensors on GPUs and on CPUs, and report what differs."""

import traceback
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.fsdp import fully_shard

import arignote
from common import report

GPU = arignote.device()
dist.init_process_group("arignote", timeout=timedelta(seconds=280))
RANK, SIZE = dist.get_rank(), dist.get_world_size()


def dtypes(own):
    tensors = [own.to(dtype) for dtype in (torch.half, torch.int16, torch.int64, torch.cfloat)]
    for tensor in tensors:
        dist.all_reduce(tensor)
    dist.all_reduce(flags := own > 2, dist.ReduceOp.MAX)
    return tensors, flags


def unequal_parts(own):
    dist.all_gather(parts := [own.new_empty(rank) for rank in range(SIZE)], own[:RANK])
    dist.reduce_scatter(part := own.new_empty(RANK + 1), [own[: n + 1] for n in range(SIZE)])
    dist.all_to_all(swapped := [*map(torch.empty_like, parts)], [own[:RANK]] * SIZE)
    return parts, part, swapped


def with_a_root(own):
    gathered = [torch.empty_like(own) for _ in range(SIZE)] if RANK == 1 else None
    dist.gather(own, gathered, dst=1)
    dist.scatter(part := torch.empty_like(own), gathered and gathered[::-1], src=1)
    return gathered, part


def coalesced(own):
    sums, wholes = [own + 1, own[:1] + 2], [own.repeat(SIZE), own.repeat(SIZE)]
    with dist._coalescing_manager():
        for tensor in sums:
            dist.all_reduce(tensor)
    dist.group.WORLD.allgather_into_tensor_coalesced(wholes, [own, -own]).wait()
    return sums, wholes


def several_tensors(own):
    dist.group.WORLD.allreduce(tensors := [own, 2 * own]).wait()
    dist.group.WORLD.broadcast(copies := [own + RANK, 0 * own]).wait()
    return tensors, copies


def short_form(own):
    dist.group.WORLD.allreduce([own]).wait()
    return own


def tuned(own):
    """From version 2.16 on, torch's operators take options for NCCL."""
    operator = torch.ops.c10d.broadcast_.default
    options = {"config": {}} if "config" in str(operator._schema) else {}
    operator([own], dist.group.WORLD.boxed(), 1, 0, False, **options)[1].wait()
    return own


def future(own):
    work = dist.all_reduce(own, async_op=True)
    return work.get_future().then(lambda done: done.value()[0] * 2).wait()


def functional_sum(own):
    return functional.all_reduce(own, "sum", dist.group.WORLD) + 1


def parameter(own):
    dist.broadcast(weight := nn.Parameter(own), 1)
    dist.all_gather(parts := [torch.empty_like(own) for _ in range(SIZE)], weight * 2)
    return weight, parts, parts[0].requires_grad


def new_timeout(own):
    group = dist.new_group()
    dist.all_reduce(own, group=group)
    group.set_timeout(timedelta(seconds=70))
    dist.all_reduce(own, group=group)
    dist.destroy_process_group(group)
    return own


def second_gpu(own):
    if own.is_cuda and torch.cuda.device_count() >= 2 * SIZE:
        own = own.to(RANK + SIZE)
    dist.all_reduce(own)
    return own


def sharded(own):
    torch.manual_seed(0)
    model = nn.Linear(len(own), 3).to(own.device)
    fully_shard(model, mesh=dist.init_device_mesh(own.device.type, (SIZE,)))
    model(own).square().sum().backward()
    return model.weight.grad.full_tensor()


CALLS = dtypes, unequal_parts, with_a_root, coalesced, several_tensors, short_form, future
wrong = {}
for call in (*CALLS, tuned, functional_sum, parameter, new_timeout, second_gpu, sharded):
    try:
        results = [call(torch.arange(4.0, device=device) + RANK) for device in (GPU, "cpu")]
        torch.testing.assert_close(*results, check_device=False)
    except Exception:
        wrong[call.__name__] = traceback.format_exc(-2)
report(RANK, {"wrong": arignote.allgather_object(wrong)})
dist.destroy_process_group()
