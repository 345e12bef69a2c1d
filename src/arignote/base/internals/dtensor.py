"""Helpers that use DTensor internals to swap a tensor's device mesh and to observe its reads.

Arignote's FSDP support (`drop_in/fsdp`) uses them to keep sharding within each host.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from operator import attrgetter
from types import FrameType
from typing import Any

from arignote.base.internals import registry
from arignote.base.internals.assumptions import assumption
from arignote.base.internals.compiler import not_compiled
from arignote.base.lazy import torch

LOCAL_TENSOR = "_local_tensor"
_TRACERS = ("torch._dynamo.variables.tensor", "torch._dynamo.utils")
unwatched_reads: dict[type, Callable[[Any], torch.Tensor]] = {}
"""For the DTensor class, a getter of `_local_tensor` that bypasses `watch_reads`."""


def _api() -> Any:
    return import_module("torch.distributed.tensor")


def mesh_of(tensor: Any) -> Any:
    """Return the mesh of a DTensor without calling its property, or None for another object."""
    return getattr(getattr(tensor, "_spec", None), "mesh", None)


def spec_like(spec: Any, mesh: Any, placements: Sequence[Any]) -> Any:
    """Return a `DTensorSpec` with the shape and dtype of `spec`, but a new mesh and placements."""
    return type(spec)(mesh, tuple(placements), tensor_meta=spec.tensor_meta)


def relabel(tensor: Any, mesh: Any, placements: Sequence[Any]) -> None:
    """Change a DTensor's mesh and placements in place. The local shard must remain the same."""
    tensor._spec = spec_like(tensor._spec, mesh, placements)


@contextmanager
def replicated_on(mesh: Any, tensors: Iterable[Any]) -> Iterator[dict[int, Any]]:
    """Temporarily assign replicated DTensors to `mesh`.

    Yields a dictionary that maps the id of each temporary spec to the original spec.
    """
    before = [(tensor, tensor._spec) for tensor in tensors]
    for tensor, _ in before:
        relabel(tensor, mesh, [_api().Replicate()])
    try:
        yield {id(tensor._spec): spec for tensor, spec in before}
    finally:
        for tensor, spec in before:
            tensor._spec = spec


def watch_reads(
    names: Iterable[str], ignored: Container[str], see: Callable[[Any, str, FrameType], None]
) -> Callable[[], None]:
    """Call `see(tensor, name, frame)` whenever one of the DTensor attributes `names` is read.

    Return a function that removes the patches.

    Args:
        ignored: the names of modules whose reads are not reported, such as torch's own.
    """
    owner = _api().DTensor
    own = {name: vars(owner).get(name) for name in names}

    def watched(name: str) -> property:
        original = inspect.getattr_static(owner, name)
        # Torch reads the mesh several times per tensor and step. Reading the spec directly avoids a
        # second Python call to the original property.
        read = attrgetter("_spec.mesh") if name == "device_mesh" else original.__get__

        def get(tensor: Any) -> Any:
            frame = sys._getframe(1)
            if frame.f_globals.get("__name__") not in ignored:
                see(tensor, name, frame)
            return read(tensor)

        write = getattr(original, "__set__", None)
        return property(not_compiled(get), write, getattr(original, "__delete__", None))

    def watched_method(name: str) -> Any:
        original = getattr(owner, name)

        @functools.wraps(original)
        def call(tensor: Any, *arguments: Any, **options: Any) -> Any:
            if not torch.compiler.is_dynamo_compiling():
                frame = sys._getframe(1)
                if frame.f_globals.get("__name__") not in ignored or is_traced(name, frame):
                    see(tensor, name, frame)
            return original(tensor, *arguments, **options)

        return call

    unwatched_reads.setdefault(owner, vars(owner)[LOCAL_TENSOR].__get__)
    for name in own:
        is_method = callable(getattr(owner, name))
        registry.replace(owner, name, watched_method(name) if is_method else watched(name))

    def undo() -> None:
        for name, original in own.items():
            if original is None:
                delattr(owner, name)
            else:
                registry.replace(owner, name, original)

    return undo


def is_traced(name: str, frame: FrameType) -> bool:
    """Return whether this is a `to_local` call that `torch.compile` makes while tracing."""
    return name == "to_local" and frame.f_globals.get("__name__") in _TRACERS


def keep_operations_along(dimensions: Mapping[Any, int]) -> None:
    """Make DTensor operations shard their work only along the given dimension of each mesh.

    Torch may split a matrix multiplication among the replicas of its inputs, which it considers
    free. But the results would later be sent over the network, and hosts may hold different values.
    """
    propagator = _api().DTensor._op_dispatcher.sharding_propagator
    original = propagator.propagate_op_sharding_non_cached
    spec_type = import_module("torch.distributed.tensor._dtensor_spec").DTensorSpec
    trees = import_module("torch.utils._pytree")

    def replicated(spec: Any) -> Any:
        placements = [_api().Replicate()] * spec.mesh.ndim
        placements[dimensions[spec.mesh]] = spec.placements[dimensions[spec.mesh]]
        return spec_like(spec, spec.mesh, placements)

    def is_within(spec: Any) -> bool:
        return spec.mesh in dimensions and spec.placements == replicated(spec).placements

    def specs_in(tree: Any) -> list[Any]:
        return [leaf for leaf in trees.tree_leaves(tree) if isinstance(leaf, spec_type)]

    def propagate(schema: Any) -> Any:
        plan = original(schema)
        # Leave a plan alone if it has rewritten a shape argument, which is tied to its sharding.
        if not plan.needs_redistribute or getattr(plan, "use_val_from_redistribute_schema", False):
            return plan
        wanted = plan.redistribute_schema
        inputs = specs_in((schema.args_schema, schema.kwargs_schema))
        if all(map(is_within, inputs)) and not all(map(is_within, specs_in(wanted.args_schema))):
            plan.output_spec, arguments = trees.tree_map_only(
                spec_type, replicated, (plan.output_spec, wanted.args_schema)
            )
            plan.redistribute_schema = type(wanted)(wanted.op, arguments, wanted.kwargs_schema)
        return plan

    registry.replace(propagator, "propagate_op_sharding_non_cached", propagate)
    registry.replace(
        propagator, "propagate_op_sharding", type(propagator.propagate_op_sharding)(propagate)
    )


@assumption("meshes of DTensors")
def _has_known_names() -> bool:
    # Only inspect the source, because a real test would need a separate process group.
    expected = {
        "fsdp._fully_shard._fsdp_param": "._sharding_spec self.sharded_param._spec",
        "tensor._sharding_prop": "self.propagate_op_sharding_non_cached .redistribute_schema",
    }
    return has_names(expected)


@assumption("dp_mesh_dims")
def _has_names_of_spmd() -> bool:
    return has_names({"fsdp._fully_shard._fsdp_param": "._unsharded_dtensor_spec ._dp_dim_indices"})


def has_names(expected: Mapping[str, str]) -> bool:
    """Return whether the source of each torch.distributed module contains the given names."""
    for module, names in expected.items():
        source = inspect.getsource(import_module(f"torch.distributed.{module}"))
        if not all(name in source for name in names.split()):
            return False
    return True
