"""Helpers to shard a model with an Arignote rule, with plain FSDP, or within a single host."""

import functools
import gc
import logging
import os
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed._composable.fsdp import fully_shard
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from arignote.base.internals.dtensor import mesh_of as mesh_of_tensor
from arignote.drop_in.fsdp.shard_access import shard_access
from arignote.drop_in.tracking.workers import ranks_by_host
from arignote.drop_in.unsupported import sharding

if os.environ["WORLD_SIZE"] == "2":
    init_device_mesh("cpu", (2,))  # Many scripts leave it to this call to create the group.
else:
    dist.init_process_group("gloo", timeout=timedelta(seconds=280))
gc.freeze()  # Each further session begins with a collection.
RANK = dist.get_rank()
SIZE = dist.get_world_size()
HOSTS = ranks_by_host()
HOST = next(number for number, ranks in enumerate(HOSTS) if RANK in ranks)
LOCAL_RANK = HOSTS[HOST].index(RANK)
lines = []
"""The messages that Arignote has logged on this worker."""
logging.getLogger("arignote").addHandler(handler := logging.Handler())
handler.emit = lambda record: lines.append(record.getMessage())


@functools.cache
def mesh_of(**sizes):
    return init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


@functools.cache
def mesh_of_host():
    group = [dist.new_group(ranks) for ranks in HOSTS][HOST]
    return DeviceMesh.from_group(group, "cpu", mesh_dim_names=("alone",))


def sharder(side, mesh=None):
    """Return a `fully_shard` function for a rule, for "plain" FSDP, or for this host "alone"."""
    mesh = mesh or mesh_of(dp=SIZE)
    if side not in ("plain", "alone"):
        os.environ["ARIGNOTE_RULE"] = side
        return functools.partial(fully_shard, mesh=mesh)
    if side == "alone":
        mesh = mesh_of_host()
    sharding.meshes.add(mesh)
    return functools.partial(_plain, mesh=mesh)


def _plain(module, **options):
    fully_shard.__wrapped__(module, **options)
    if options.get("dp_mesh_dims"):  # Torch may join some dimensions of the mesh.
        sharding.meshes.update(map(mesh_of_tensor, module.parameters()))
    return module


def hybrid_mesh():
    return mesh_of(replicate=len(HOSTS), shard=len(HOSTS[0]))


def forget_shard_access():
    """Reset Arignote's record of direct shard access, and clear the captured messages."""
    shard_access.has_happened = False
    lines.clear()


def lines_of_shard_access():
    return of_worker_0([line for line in lines if "hosts holds a full set" in line])


def whole(model):
    """Return this host's full, unsharded state dict."""
    state = model.state_dict().items()
    return {k: (v.full_tensor() if hasattr(v, "full_tensor") else v).clone() for k, v in state}


def of_worker_0(value):
    found = [None] * SIZE
    dist.all_gather_object(found, value)
    return found[0]


def assert_close(actual, expected, tolerance=1e-5):
    torch.testing.assert_close(actual, expected, atol=tolerance, rtol=0)
