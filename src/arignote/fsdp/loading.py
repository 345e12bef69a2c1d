"""Let every way to load weights or an optimizer's state give all hosts the same."""

from __future__ import annotations

import functools
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from arignote.base import internals
from arignote.base.internals.ddp import Collective
from arignote.base.internals.dtensor import relabel
from arignote.ddp import collectives, optimizers
from arignote.ddp.refusals import is_sharded, stop
from arignote.fsdp import hosts
from arignote.fsdp.model import Model
from arignote.fsdp.resharding import placements_for, resharded
from arignote.fsdp.steps import hosts_differ
from arignote.fsdp.traffic import traffic
from arignote.session.record import of_process

_HABITUAL = 3
"""A script that scatters weights in so many steps in a row does not load. This is an estimate."""

_loads = 0
"""How often all workers have loaded something together."""
_has_broadcast = False
"""Whether they have made a broadcast since the last forward pass, which may belong to a load."""
_has_loaded_state_dict = False
_scattered_at: set[float] = set()


def follow(modules: Sequence[nn.Module]) -> None:
    """See the loads of these sharded modules, also if the script loads layer by layer."""
    collectives.around_all = _around_collective
    layers: list[Any] = [layer for module in modules for layer in module.modules()]
    for layer in layers:
        own = layer.named_parameters(recurse=False, remove_duplicate=False)
        meshes = {name: one.device_mesh for name, one in own if hosts.is_ours(one)}
        if meshes:
            layer.register_load_state_dict_pre_hook(functools.partial(_before_load, meshes))


def agree_at_first(model: Model) -> None:
    """Before its first use, give all hosts the first one's shards, frozen ones too; collective."""
    if model.is_agreed:
        return
    model.is_agreed = True
    model.loads_seen = _loads
    hosts.before_collective("the first use of a sharded model")
    parameters = [shard.parameter() for shard in model.shards]
    layout = zlib.crc32(repr([one.shape for one in parameters]).encode())
    if len(set(hosts.grid().peers.allgather_object(layout, "the comparison of the models"))) > 1:
        stop(
            f"the parameters of {model.name} differ in shape or order: build it alike on all hosts"
        )
    differed = traffic.take_first_host(parameters, "the broadcast of the initial weights")
    is_loaded = _loads or _has_loaded_state_dict
    if differed or (not is_loaded and any(shard.was_meta for shard in model.shards)):
        _mention_random_weights()
    if differed:
        _mention_copies()


@functools.cache
def _mention_copies() -> None:
    hosts.say(
        "if the script has already copied its weights, as for an EMA or for master weights, those "
        "copies still differ between the hosts: seed all hosts alike while it builds the model"
    )


@functools.cache
def _mention_random_weights() -> None:
    hosts.say(
        "all hosts start from the first one's weights; those that are drawn on shards, or from "
        "each worker's own seed, differ from plain FSDP's as with another seed: to compare the "
        "two, load the same weights"
    )


def before_forward(model: Model) -> None:
    """Complete what the script has loaded; collective if all workers have loaded together."""
    global _has_broadcast
    _has_broadcast = False
    agree_at_first(model)
    if not model.has_run or model.loads_seen != _loads:
        traffic.report(shard.parameter() for shard in model.shards)
    traffic.forget()
    model.has_run = True
    model.loads_seen = _loads
    for steps in model.steps if torch.is_grad_enabled() else ():
        steps.after_loads(_loads)


def load(original: Any, *arguments: Any, **options: Any) -> Any:
    """Replace `torch.distributed.checkpoint.load`, which writes into the shards."""
    global _loads
    group = options.get("process_group")
    if hosts.meshes and not options.get("no_dist"):
        _loads += group is None or group.size() == hosts.grid().everyone.size
    return original(*arguments, **options)


def distribute_tensor(
    original: Any, tensor: Tensor, device_mesh: Any = None, placements: Any = None, **options: Any
) -> Any:
    """Replace torch's function, whose source would reach only its own host."""
    global _loads
    placements = placements_for(device_mesh, placements)
    has_source = options.get("src_data_rank", 0) is not None and not is_sharded(tensor)
    if has_source and _is_like_parameter(device_mesh, placements, options):
        # Torch would send it over the link even if all hosts have it, or must keep their own.
        within = [placements[hosts.kept[device_mesh]]]
        result = original(tensor, hosts.host_mesh_of(device_mesh), within, **options)
        relabel(result, device_mesh, hosts.placements_on(device_mesh, result.placements[0]))
    else:
        result = original(tensor, device_mesh, placements, **options)
        has_source = has_source and result.device_mesh in hosts.meshes.values()
    if not has_source or _is_within_own_step():
        return result
    _loads += 1
    hosts.before_collective("distribute_tensor")
    if traffic.take_first_host([result], "distribute_tensor") and hosts_differ():
        _scattered_at.add(of_process.steps)
        if all(of_process.steps - back in _scattered_at for back in range(_HABITUAL)):
            _mention_scatters(str(collectives.place_of("distribute_tensor")))
    return result


def _is_like_parameter(mesh: Any, placements: Any, options: dict[str, Any]) -> bool:
    """Return whether it goes from worker 0 to a mesh that is `kept`, alike for all hosts."""
    if mesh not in hosts.kept or placements is None or options.get("src_data_rank", 0):
        return False
    within = placements[hosts.kept[mesh]] if len(placements) == mesh.ndim else None
    return list(placements) == hosts.placements_on(mesh, within)


def _is_within_own_step() -> bool:
    """Optimizers such as Muon scatter their updates, which each host must keep."""
    is_updating = any(steps.session.is_updating for steps in optimizers.open_steps())
    return (is_updating or internals.is_in_backward()) and hosts_differ()


@functools.cache
def _mention_scatters(place: str) -> None:
    hosts.say(
        f"{place} sends the first host's values over the link in every step, and the other hosts "
        "lose theirs: pass src_data_rank=None, or use the rule bsp"
    )


def _around_collective(collective: Collective, run: Callable[[], Any]) -> Any:
    global _has_broadcast
    tensor = collective.tensor
    begun = time.perf_counter()
    returned = run()
    if tensor is not None and collective.name in ("broadcast", "scatter"):
        _has_broadcast = True
        pieces = hosts.grid().everyone.size if collective.name == "scatter" else 1
        traffic.note(pieces * tensor.nbytes, begun)
    return returned


def _before_load(
    meshes: dict[str, Any], _: nn.Module, state: dict[str, Any], prefix: str, *__: Any
) -> None:
    global _has_loaded_state_dict, _loads
    _has_loaded_state_dict = True
    _loads += _has_broadcast
    for name, mesh in meshes.items():
        if prefix + name in state:
            state[prefix + name] = resharded(state[prefix + name], mesh)
