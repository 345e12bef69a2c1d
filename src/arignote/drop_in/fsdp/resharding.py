"""Convert DTensors from the script's device mesh to the per-host mesh that the parameters use."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.distributed import tensor as dtensor
from torch.optim import Optimizer

from arignote.base.internals.dtensor import relabel
from arignote.base.internals.fsdp import replace_method
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.unsupported import is_sharded


def install() -> None:
    """Patch `DTensor.copy_` and `Optimizer.load_state_dict` to accept DTensors on other meshes."""
    replace_method(dtensor.DTensor, "copy_", _copy)
    replace_method(Optimizer, "load_state_dict", _load_optimizer)


def resharded(value: Any, mesh: Any) -> Any:
    """Move a DTensor to `mesh`, which may run a collective. Return other values unchanged."""
    if not is_sharded(value) or value.device_mesh == mesh:
        return value
    if mesh in hosts.kept and value.device_mesh == hosts.host_mesh_of(mesh):
        # Version 0.5.0 stored such shards, with the name of a group that no longer exists.
        value = value.detach()
        relabel(value, mesh, hosts.placements_on(mesh, value.placements[0]))
        return value
    with torch.no_grad():
        whole = value.detach().to(value.device_mesh.device_type).full_tensor()
    placements = [placement for placement in value.placements if placement.is_shard()][-1:] or None
    if placements and mesh in hosts.kept:
        placements = hosts.placements_on(mesh, placements[0])
    return dtensor.distribute_tensor(whole, mesh, placements, src_data_rank=None).to(value.device)


def placements_for(mesh: Any, placements: Any) -> Any:
    """Adapt `placements` to the number of dimensions of `mesh`.

    A hybrid sharding script may combine its own 2D mesh or placements with a parameter's 1D ones.
    """
    if not hosts.meshes or mesh is None or placements is None:
        return placements
    if mesh in hosts.meshes.values():
        return placements[-1:]
    if mesh in hosts.kept and len(placements) == 1:
        return hosts.placements_on(mesh, placements[0])
    if mesh.ndim == 2 and len(placements) == 1:
        return [dtensor.Replicate(), *placements]
    return placements


def _copy(original: Any, target: Any, other: Tensor, *arguments: Any, **options: Any) -> Any:
    if hosts.is_ours(target):
        other = resharded(other, target.device_mesh)
    return original(target, other, *arguments, **options)


def _load_optimizer(original: Any, optimizer: Any, *arguments: Any, **options: Any) -> None:
    original(optimizer, *arguments, **options)
    for parameter, state in optimizer.state.items():
        if hosts.is_ours(parameter):
            state.update(
                {key: resharded(value, parameter.device_mesh) for key, value in state.items()}
            )
