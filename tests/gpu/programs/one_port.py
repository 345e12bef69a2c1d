"""A script for NCCL whose workers 0 and 1 are on one host, and worker 2 on another."""

import copy
import os

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.nn.parallel import DistributedDataParallel

from common import difference, report, simulation

RANK = int(os.environ["RANK"])
DEVICE = torch.device("cuda", RANK)
simulation.machine.nccl_version = 2, 27 + RANK // 2, 0
sizes = []
construct = dist.ProcessGroupNCCL.__init__


def note_size(group, store, rank, size, options):
    sizes.append(size)
    construct(group, store, rank, size, options)


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in batches:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()


def device_after_load():
    """Torch loads a model of meta tensors onto the device of the default group."""
    empty = torch.nn.Linear(7, 5, device="meta")
    options = StateDictOptions(full_state_dict=True)
    set_model_state_dict(empty, alone.state_dict(), options=options)
    return empty.weight.device.type


dist.ProcessGroupNCCL.__init__ = note_size
torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl", device_id=DEVICE)
assert os.environ["NCCL_SOCKET_IFNAME"] == "lo"
torch.manual_seed(0)
alone = torch.nn.Linear(7, 5)
data = torch.randn(4, 3, 2, 7)
model = DistributedDataParallel(copy.deepcopy(alone).to(DEVICE))
train(model, data[:, RANK].to(DEVICE))
train(alone, data)

own = torch.full((2,), RANK + 1.0, device=DEVICE)
gathered = torch.empty(3, 2, device=DEVICE)
getattr(dist, "all_gather_single", dist.all_gather_into_tensor)(gathered, own)
received = torch.empty(50_000, device=DEVICE)
work = dist.isend(own.repeat(25_000), (RANK + 1) % 3)
dist.recv(received, (RANK - 1) % 3)
work.wait()
means = []
backends = []
connected = []
for ranks, backend in (([0, 1], None), ([0, 2], None), ([0, 2], "cpu:gloo,cuda:nccl")):
    group = dist.new_group(ranks, backend=backend)
    if RANK in ranks:
        dist.all_reduce(mean := own.clone(), dist.ReduceOp.AVG, group)
        means.append(mean[0].item())
        backends.append(dist.get_backend(group))
        connected.append(str(getattr(group, "connected_device", "")))
all_sizes = [None] * 3
dist.all_gather_object(all_sizes, sizes)
if RANK == 0:
    torch.save(model.module.weight.detach().cpu(), "weight.pt")
copied = own.to("cpu", non_blocking=True)
dist.barrier(device_ids=[RANK])
after_barrier = copied[0].item()
results = {"gathered": gathered[:, 0].tolist(), "received": received.mean().item()}
results |= {"means": means, "backends": backends, "sizes of NCCL's communicators": all_sizes}
devices = [device_after_load()]
dist.destroy_process_group()
dist.init_process_group("cpu:gloo,cuda:nccl")
devices.append(device_after_load())
results |= {"devices after a load": devices, "copy after the barrier": after_barrier}
results["connected at once"] = connected
report(RANK, results | {"difference": difference(torch.load("weight.pt"), alone.weight.detach())})
dist.destroy_process_group()
