"""Horovod's interface with tensors on two GPUs. Worker 0 reports what each worker has got."""

import copy
import sys

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import arignote.horovod as hvd
from common import difference, report

hvd.init()
RANK = hvd.rank()
torch.cuda.set_device(hvd.local_rank())


def own(device="cuda"):
    return torch.full([2], RANK + 1.0, device=device)


def collectives(device="cuda"):
    results = [
        hvd.allreduce(own(device), compression=hvd.Compression.fp16),
        hvd.allreduce_(own(device), op=hvd.Sum),
        hvd.allgather(own(device)[: RANK + 1]),
        hvd.broadcast_(own(device), 1),
        hvd.alltoall(own(device)),
        hvd.reducescatter(own(device)),
    ]
    assert {result.device for result in results} == {own(device).device}
    return [result.tolist() for result in results]


def mixed():
    return collectives("cuda" if RANK else "cpu")


def side_stream():
    with torch.cuda.stream(torch.cuda.Stream()):
        # These kernels keep the default stream busy.
        with torch.cuda.stream(torch.cuda.default_stream()):
            for _ in range(900):
                own()
        return hvd.allreduce(own()).tolist()


def join():
    sums = [hvd.allreduce(own(), op=hvd.Sum)[0].item() for _ in range(RANK + 1)]
    hvd.join(hvd.local_rank())
    return sums


def training():
    torch.manual_seed(RANK)
    model = nn.Sequential(nn.Linear(3, 4), hvd.SyncBatchNorm(4), nn.Linear(4, 1)).cuda()
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    alone = copy.deepcopy(model).cpu()
    alone[1] = nn.BatchNorm1d(4)
    ours, plain = (torch.optim.SGD(module.parameters(), 0.1, 0.9) for module in (model, alone))
    ours = hvd.DistributedOptimizer(ours, model.named_parameters())
    for batch in torch.randn(3, 8, 3, generator=torch.Generator().manual_seed(0)):
        for module, optimizer, x in (model, ours, batch[RANK::2].cuda()), (alone, plain, batch):
            optimizer.zero_grad()
            module(x).square().mean().backward()
            optimizer.step()
    hvd.broadcast_optimizer_state(ours, root_rank=0)
    weights = [parameters_to_vector(module.parameters()).detach() for module in (model, alone)]
    return difference(weights[0].cpu(), weights[1])


report(RANK, {name: hvd.allgather_object(globals()[name]()) for name in sys.argv[1:]})
hvd.shutdown()
