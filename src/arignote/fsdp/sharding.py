"""Our `fully_shard`. The script keeps its own mesh, from which its sampler may take the ranks."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

from arignote.base.internals import fsdp as internals
from arignote.comm.rendezvous import dist
from arignote.ddp import trainer
from arignote.ddp.refusals import rule_option, sharding
from arignote.fsdp import functional, hosts, loading, model, resharding, steps, training
from arignote.fsdp.refusals import obstacle_to
from arignote.session.record import of_process


def fully_shard(original: Any, module: Any, *, mesh: Any = None, **options: Any) -> Any:
    """Shard a module, or a list of them, within this host; the first call is collective."""
    if mesh is None:
        if not dist.is_initialized():
            dist.init_process_group()
        mesh = _default_mesh(dist.group.WORLD)
    modules = [module] if isinstance(module, nn.Module) else list(module)
    if obstacle := obstacle_to(modules, mesh):
        sharding.obstacle = obstacle
        return original(module, mesh=mesh, **options)
    of_process.has_wrapper = True
    if len(hosts.ranks_by_host()) == 1:
        _leave_to_torch()
        sharding.meshes.add(mesh)
        return original(module, mesh=mesh, **options)
    own = hosts.mesh_for(mesh)
    sharding.meshes.add(own)
    _patch_torch()
    _say_cost(own.size(), mesh.size(mesh.ndim - 1))
    if mesh.ndim == 2 and dist.get_process_group_ranks(mesh.get_group(1)) != own.mesh.tolist():
        _mention_other_shards()
    if type(options.get("reshard_after_forward")) is int:
        # For a number, each host would create other process groups, and hang.
        options["reshard_after_forward"] = options["reshard_after_forward"] > 1
    returned = original(module, mesh=own, **options)
    model.add(modules, is_hybrid=mesh.ndim == 2)
    # NCCL's average over a single worker may lose gradients in torch 2.8 (pytorch#144045).
    if (own.device_type == "cpu" and _average_is_sum(dist.group.WORLD)) or own.size() == 1:
        for one in filter(model.unit_of, modules):
            one.set_force_sum_reduction_for_comms(True)  # type: ignore[operator]
    loading.follow(modules)
    if steps.hosts_differ():
        # The Trainer counts the tokens of its first step before any forward pass.
        trainer.count_tokens_alone()
        sharding.hosts_differ = True
    return returned


@functools.lru_cache(maxsize=1)
def _default_mesh(world: Any) -> Any:
    """Return the mesh that torch would build, which also chooses this worker's GPU."""
    return init_device_mesh(internals.default_device_type(), (world.size(),))


@functools.lru_cache(maxsize=1)
def _average_is_sum(world: Any) -> bool:
    """Return whether a reduce-scatter forgets to divide, as gloo's in torch 2.8; collective."""
    ones = torch.ones(world.size(), dtype=torch.float32, device="cpu")
    mean = ones[:1].clone()
    reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
    reduce_scatter(mean, ones, op=dist.ReduceOp.AVG)
    is_sum = round(mean.item()) > 1
    if is_sum:
        hosts.say(
            f"over the gloo of torch {torch.__version__}, plain FSDP sums the gradients by "
            "mistake; here they are averaged, so upgrade torch before you compare the two"
        )
    return is_sum


@functools.cache
def _leave_to_torch() -> None:
    hosts.say(f"on one host, this is plain FSDP: {rule_option()} only acts between hosts")


@functools.cache
def _mention_other_shards() -> None:
    hosts.say(
        "the shards lie on all workers of a host, and not along the script's mesh: if the script "
        "sums or gathers them itself, as for a norm, use parameter.device_mesh.get_group()"
    )


@functools.cache
def _patch_torch() -> None:
    functional.install()
    model.install()
    resharding.install()
    training.install()


@functools.cache
def _say_cost(shards: int, asked: int) -> None:
    """This must come before the shards are allocated, which may fail."""
    part = f"1/{shards}" if shards > 1 else "all"
    memory = "as much memory as"
    if asked != shards:
        memory = f"{asked / shards:.3g} times as much memory as"
    hosts.say(
        f"FSDP shards within each host, so the model must fit on one host: a worker holds "
        f"{part} of the weights, gradients and optimizer state, which takes {memory} without "
        f"{rule_option()}, and the rule adds at least one copy of the trained part"
    )
