"""Arignote's replacement for `fully_shard`, which shards the model within each host.

The script's own mesh is left unchanged, because its sampler may read ranks from it.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

from arignote.base import failure
from arignote.base.internals.dtensor import mesh_of
from arignote.base.rule_names import rule_option
from arignote.comm.rendezvous import dist
from arignote.drop_in.ddp import patches
from arignote.drop_in.frameworks import trainer
from arignote.drop_in.fsdp import (
    dtensor_from_local,
    generation,
    hosts,
    loading,
    model,
    resharding,
    steps,
    training,
    with_qsgd,
)
from arignote.drop_in.fsdp.meshes import Layout, shard_on_host
from arignote.drop_in.fsdp.refusals import obstacle_to
from arignote.drop_in.fsdp.shard_access import shard_access
from arignote.drop_in.speedup.progress import record_steps
from arignote.drop_in.tracking.workers import ranks_by_host
from arignote.drop_in.unsupported import sharding
from arignote.rules.trickle import placement
from arignote.session.record import of_process


def fully_shard(original: Any, module: Any, *, mesh: Any = None, **options: Any) -> Any:
    """Shard one or more modules within this host. All ranks must make the first call together."""
    patches.watch_script()  # Under qsgd, only FSDP needs this tracking.
    if mesh is None:
        if not dist.is_initialized():
            dist.init_process_group()
        mesh = _default_mesh(dist.group.WORLD)
    modules = [module] if isinstance(module, nn.Module) else list(module)
    layout = Layout(mesh, options.get("dp_mesh_dims"))
    if obstacle := obstacle_to(modules, layout):
        sharding.obstacle = obstacle
        return original(module, mesh=mesh, **options)
    of_process.has_wrapper = True
    if with_qsgd.is_running():
        record_steps()
    if len(ranks_by_host()) == 1:
        _leave_to_torch()
        returned = original(module, mesh=mesh, **options)
        # With `dp_mesh_dims`, torch may join some of the mesh's dimensions.
        parameters = (parameter for some in modules for parameter in some.parameters())
        sharding.meshes.update({mesh, *map(mesh_of, parameters)} - {None})
        return returned
    # This may stop the run, so it comes before the hosts depend on rank 0 to create their groups.
    qsgd = with_qsgd.rule_for(mesh, layout.dimension)
    is_kept = layout.shards_within_hosts()
    own = hosts.mesh_for(mesh, layout.dimension, is_kept=is_kept)
    sharding.meshes.add(mesh if is_kept else own)
    failure.substituted_arguments.update(("mesh", "placements"))
    if dist.get_rank() in ranks_by_host()[0]:
        # For a full state dict, rank 0 gathers both of Adam's moments in host memory.
        placement.checkpoint_copies = 2
    _patch_torch()
    _note_cost(own.size(), layout.shards)
    if type(options.get("reshard_after_forward")) is int:
        # With an integer, the hosts would create different process groups and hang.
        options["reshard_after_forward"] = options["reshard_after_forward"] > 1
    returned = shard_on_host(functools.partial(original, module), modules, layout, own, options)
    unit = model.add(modules, qsgd, is_hybrid=layout.is_hybrid)
    if not is_kept:
        shard_access.watch()
        dtensor_from_local.follow(shard.parameter() for shard in unit.shards)
    loading.follow(modules)
    if steps.hosts_differ():
        # The Trainer counts the tokens of its first step before any forward pass.
        trainer.count_tokens_alone()
        sharding.hosts_differ = True
    return returned


@functools.lru_cache(maxsize=1)
def _default_mesh(world: Any) -> Any:
    """Return PyTorch's default device mesh. Creating it also selects this worker's GPU."""
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    return init_device_mesh(device.type, (world.size(),))


@functools.cache
def _leave_to_torch() -> None:
    hosts.say(
        f"using plain FSDP because all workers are on one host, and {rule_option()} only affects "
        "communication between hosts"
    )


@functools.cache
def _patch_torch() -> None:
    generation.install()
    model.install()
    resharding.install()
    training.install()
    dtensor_from_local.install()


def _note_cost(shards: int, asked: int) -> None:
    """Prepare the explanation for an out-of-memory error. Call this before allocating shards."""
    part = f"1/{shards}" if shards > 1 else "all"
    memory = "as much memory as"
    if asked != shards:
        memory = f"{asked / shards:.3g} times as much memory as"
    failure.memory_cause = (
        f"with {rule_option()}, FSDP shards the model within each host, so the model must fit on "
        f"one host. Each worker holds {part} of the weights, gradients and optimizer state, which "
        f"takes {memory} it would without a rule. The rule also keeps at least one extra copy of "
        "the trainable parameters."
    )
