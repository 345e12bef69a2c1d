"""What we change in torch and Python is undone when it is no longer needed."""

from __future__ import annotations

LIFETIMES = """
import atexit, functools, gc, os, sys, torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import CheckpointFunction

def of_torch():
    hooks = list(nn.modules.module._global_module_registration_hooks)
    return torch.autograd.backward, nn.Linear.forward, CheckpointFunction.backward, hooks

def of_groups():
    c10d = dist.distributed_c10d
    join = vars(dist.Reducer)["_set_forward_pass_work_handle"]
    return join, dist.monitored_barrier, c10d.monitored_barrier, c10d._set_pg_timeout

def of_python():
    return sys.excepthook, sys.exit, os._exit

before, python, groups = of_torch(), of_python(), of_groups()
atexit.register(lambda: print("left", of_python()[1:] == python[1:], sys.excepthook is python[0]))
import arignote
from arignote.session.process import process

def attach(module):
    replica = arignote.attach(module)
    module.zero_grad()
    module(torch.full((1, 2), 2.0 * arignote.rank())).sum().backward()
    assert module.weight.grad.tolist() == [[1, 1]]
    return replica

first, second = attach(nn.Linear(2, 1)), attach(nn.Linear(2, 1))
first.detach()
assert of_torch()[0] is not before[0] and len(of_torch()[3]) == len(before[3]) + 1
second = attach(second.module)
assert len(of_torch()[3]) == len(before[3]) + 1
second.detach()
assert of_torch() == before

attach(nn.Linear(2, 1))
gc.collect()
gc.collect()  # As in `attach`, freeing a module may take two collections.
(dropped,) = process().attachments
assert dropped.owner() is None
process().close(dropped)
assert of_torch() == before

replica, ours = attach(nn.Linear(2, 1)), torch.autograd.backward
foreign = torch.autograd.backward = functools.wraps(ours)(lambda *a, **k: ours(*a, **k))
replica.detach()
assert of_torch() == (foreign, *before[1:])
attach(nn.Linear(2, 1)).detach()
assert of_torch() == (foreign, *before[1:])
torch.autograd.backward = ours
attach(nn.Linear(2, 1)).detach()
assert of_torch() == before

hook = sys.excepthook
for _ in range(2):
    dist.init_process_group("arignote", "mpi://")
    dist.destroy_process_group(dist.new_group())
    assert of_groups()[0] is not groups[0]
    dist.monitored_barrier()
    world = dist.group.WORLD
    dist.destroy_process_group()
    assert of_groups() == groups
sys.excepthook = hook  # Torch leaves its own on top.
assert all(now is not then for now, then in zip(of_python(), python))
"""


def test_patches_last_as_long_as_they_are_needed(cli):
    (cli.folder / "lifetimes.py").write_text(LIFETIMES)
    assert cli("run", "-n", "2", "lifetimes.py").out.count("left True True") == 2
