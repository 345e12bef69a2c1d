"""Check the name of the backend under MPI, for each way in which a script can ask for one."""

import os

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

RANK = int(os.environ["RANK"])


def check(group, expected, *, is_ours=True):
    name = dist.get_backend(group)
    assert (str(name), name == "arignote") == (expected, is_ours), name
    dist.all_reduce(total := torch.ones(1), group=group)
    assert total.item() == dist.get_world_size(group)


for asked, expected in (
    ("arignote", "arignote"),
    ("nccl", "arignote"),  # There is no GPU.
    (("gloo", "nccl")[RANK], "arignote"),
    (None, "gloo"),
    ("gloo", "gloo"),
):
    if dist.is_initialized():
        dist.destroy_process_group()
    dist.init_process_group(asked)
    for group in (None, dist.new_group(), dist.new_group(backend=dist.get_backend())):
        check(group, expected)

check(dist.new_group(backend="arignote"), "arignote")
check(dist.new_group(backend="gloo"), "gloo", is_ours=False)
check(init_device_mesh("cpu", (1, 2)).get_group(1), "gloo")
if hasattr(dist, "split_group"):
    check(dist.split_group(split_ranks=[[0, 1]]), "gloo")
    check(dist.split_group(split_ranks=[[0], [1]]), "gloo")

model = DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model(torch.full((1, 2), float(RANK))).sum().backward()
optimizer.step()
print("passed", flush=True)
dist.destroy_process_group()
