"""Keep the hosts consistent when an FSDP script loads weights or optimizer state."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from arignote.base import internals
from arignote.base.internals.ddp import Collective
from arignote.base.internals.dtensor import relabel
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.loads import loads
from arignote.drop_in.fsdp.resharding import placements_for, resharded
from arignote.drop_in.fsdp.steps import hosts_differ
from arignote.drop_in.fsdp.traffic import traffic
from arignote.drop_in.tracking import collectives, optimizers
from arignote.drop_in.unsupported import is_sharded
from arignote.session.record import of_process

_HABITUAL = 3
"""Scattering weights in this many consecutive steps triggers a warning. This is a heuristic."""


def follow(modules: Sequence[nn.Module]) -> None:
    """Register hooks that detect `load_state_dict` on these sharded modules or their submodules."""
    collectives.around_all = _around_collective
    layers: list[Any] = [layer for module in modules for layer in module.modules()]
    for layer in layers:
        own = layer.named_parameters(recurse=False, remove_duplicate=False)
        meshes = {name: tensor.device_mesh for name, tensor in own if hosts.is_ours(tensor)}
        if meshes:
            layer.register_load_state_dict_pre_hook(functools.partial(_before_load, meshes))


def load(original: Any, *arguments: Any, **options: Any) -> Any:
    """Wrap `torch.distributed.checkpoint.load` to count the loads that all workers take part in."""
    group = options.get("process_group")
    is_collective = hosts.meshes and not options.get("no_dist")
    if is_collective and (group is None or group.size() == hosts.grid().everyone.size):
        loads.common += 1
    return original(*arguments, **options)


def distribute_tensor(
    original: Any, tensor: Tensor, device_mesh: Any = None, placements: Any = None, **options: Any
) -> Any:
    """Wrap `distribute_tensor` so that the source rank's values reach every host."""
    placements = placements_for(device_mesh, placements)
    has_source = options.get("src_data_rank", 0) is not None and not is_sharded(tensor)
    if has_source and _is_like_parameter(device_mesh, placements, options):
        # Torch would send the tensor to hosts that already have it or must keep their own values.
        within = [placements[hosts.kept[device_mesh]]]
        result = original(tensor, hosts.host_mesh_of(device_mesh), within, **options)
        relabel(result, device_mesh, hosts.placements_on(device_mesh, result.placements[0]))
    else:
        result = original(tensor, device_mesh, placements, **options)
        has_source = has_source and result.device_mesh in hosts.meshes.values()
    if not has_source or _is_within_own_step():
        return result
    loads.common += 1
    hosts.before_collective("distribute_tensor")
    if traffic.take_first_host([result], "distribute_tensor") and hosts_differ():
        loads.scattered_at.add(of_process.steps)
        if all(of_process.steps - back in loads.scattered_at for back in range(_HABITUAL)):
            _mention_scatters(str(collectives.place_of("distribute_tensor")))
    return result


def _is_like_parameter(mesh: Any, placements: Any, options: dict[str, Any]) -> bool:
    """Return whether a tensor is distributed from rank 0 like a hybrid-sharded parameter."""
    if mesh not in hosts.kept or placements is None or options.get("src_data_rank", 0):
        return False
    within = placements[hosts.kept[mesh]] if len(placements) == mesh.ndim else None
    return list(placements) == hosts.placements_on(mesh, within)


def _is_within_own_step() -> bool:
    """Return whether an optimizer step or backward pass is running while hosts' weights differ.

    Optimizers such as Muon scatter their updates there, and each host must keep its own values.
    """
    is_updating = any(steps.session.is_updating for steps in optimizers.open_steps())
    return (is_updating or internals.is_in_backward()) and hosts_differ()


@functools.cache
def _mention_scatters(place: str) -> None:
    hosts.say(
        f"{place} sends the first host's tensor over the network in every step and overwrites the "
        "values on the other hosts. Pass src_data_rank=None to keep each host's values, or use the "
        "bsp rule."
    )


def _around_collective(collective: Collective, run: Callable[[], Any]) -> Any:
    tensor = collective.tensor
    begun = time.perf_counter()
    returned = run()
    if tensor is not None and collective.name in ("broadcast", "scatter"):
        loads.has_broadcast = True
        pieces = hosts.grid().everyone.size if collective.name == "scatter" else 1
        traffic.note(pieces * tensor.nbytes, begun)
    return returned


def _before_load(
    meshes: dict[str, Any], _: nn.Module, state: dict[str, Any], prefix: str, *__: Any
) -> None:
    if loads.has_broadcast:
        loads.common += 1
    for name, mesh in meshes.items():
        if prefix + name in state:
            state[prefix + name] = resharded(state[prefix + name], mesh)
