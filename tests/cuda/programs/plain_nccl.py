"""Torch's NCCL backend on three ranks, without Arignote. It ends with a mistake in the order."""

import sys

import torch
import torch.distributed as dist
from torch import nn

SIZE = 3


def same(found, expected):
    torch.testing.assert_close(found, expected, check_device=False)


def check_collectives(rank, rows):
    operations = dist.ReduceOp
    for operation, expected in [
        (operations.SUM, rows.sum(0)),
        (operations.AVG, rows.mean(0)),
        (operations.MAX, rows.amax(0)),
        (dist._make_nccl_premul_sum(0.5), rows.sum(0) / 2),
    ]:
        dist.all_reduce(own := rows[rank, :5].cuda(), operation)
        same(own, expected[:5])
    own = rows[rank].cuda()
    dist.reduce_scatter(part := own.new_empty(2), list(own.chunk(SIZE)))
    same(part, rows.sum(0).chunk(SIZE)[rank])
    dist.all_gather(parts := [torch.empty_like(own) for _ in rows], own)
    same(parts, list(rows))
    for splits in None, [2] * SIZE:
        dist.all_to_all_single(mixed := torch.empty_like(own), own, splits, splits)
        same(mixed, rows.chunk(SIZE, 1)[rank].flatten())
    pair = dist.new_group([0, 2])
    if rank != 1:
        dist.all_reduce(own, group=pair)
    dist.broadcast(own, 2)
    same(own, rows[0] + rows[2])


def check_batch_norm(rank, whole):
    own = slice(*[0, 1, 4, 6][rank : rank + 2])
    part, whole = whole[own].cuda().requires_grad_(), whole.requires_grad_()
    shared, alone = nn.SyncBatchNorm(4).double().cuda(), nn.BatchNorm1d(4).double()
    shared(part).sin().sum().backward()
    alone(whole).sin().sum().backward()
    same(part.grad, whole.grad[own])
    same(shared.state_dict(), alone.state_dict())
    for found, expected in zip(shared.parameters(), alone.parameters(), strict=True):
        dist.all_reduce(found.grad)
        same(found.grad, expected.grad)


def work(rank):
    torch.cuda.set_device(rank)
    store = dist.FileStore(sys.argv[1])
    dist.init_process_group("nccl", store=store, rank=rank, world_size=SIZE, device_id=rank)
    torch.manual_seed(0)
    check_collectives(rank, torch.randn(SIZE, 6))
    check_batch_norm(rank, torch.randn(6, 4, 5).double())
    print("all is right", flush=True)
    dist.barrier()
    calls = [dist.all_reduce, lambda tensor: dist.broadcast(tensor, 0)]
    for call in reversed(calls) if rank == 1 else calls:
        call(torch.ones(3, device="cuda"))
    torch.cuda.synchronize()


torch.multiprocessing.start_processes(work, nprocs=SIZE, start_method="fork")
