"""What a rule needs of DTensor's insides: other meshes for the same memory, and who reads that."""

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
"""For DTensor, what reads that attribute without the cost of `watch_reads`."""


def _api() -> Any:
    return import_module("torch.distributed.tensor")


def mesh_of(tensor: Any) -> Any:
    """Return the mesh of a DTensor without calling its property, or None for another object."""
    return getattr(getattr(tensor, "_spec", None), "mesh", None)


def spec_like(spec: Any, mesh: Any, placements: Sequence[Any]) -> Any:
    """Return the description of a tensor of the same shape and dtype, in another layout."""
    return type(spec)(mesh, tuple(placements), tensor_meta=spec.tensor_meta)


def relabel(tensor: Any, mesh: Any, placements: Sequence[Any]) -> None:
    """Put a DTensor on another mesh, in a layout that gives this worker the same part."""
    tensor._spec = spec_like(tensor._spec, mesh, placements)


@contextmanager
def replicated_on(mesh: Any, tensors: Iterable[Any]) -> Iterator[dict[int, Any]]:
    """Relabel replicated DTensors for a while; yield their own specs by the id of the new ones."""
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
    """Call `see(tensor, name, frame)` when code reads an attribute of a DTensor; return the undo.

    Args:
        ignored: the names of modules whose reads are not shown. Torch makes many in each step.
    """
    owner = _api().DTensor
    own = {name: vars(owner).get(name) for name in names}

    def watched(name: str) -> property:
        original = inspect.getattr_static(owner, name)
        # Torch reads the mesh several times for each tensor in a step. Its property is a function
        # in Python too, so ours adds no call if it takes that one's place.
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
    """Return whether the compiler calls `to_local`, because the function that it traces does."""
    return name == "to_local" and frame.f_globals.get("__name__") in _TRACERS


def keep_operations_along(dimensions: Mapping[Any, int]) -> None:
    """Let an operation spread its work only along this dimension of each of these meshes.

    Torch may divide a product of matrices among the replicas of its inputs, which costs nothing
    then. But their parts would have to cross the link later, and hosts may have other values.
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
        # A plan that has adjusted a shape among the arguments only fits its own layout.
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
    # A real trial would need a process group of its own.
    expected = {
        "fsdp._fully_shard._fsdp_param": "._sharding_spec self.sharded_param._spec",
        "tensor._sharding_prop": "self.propagate_op_sharding_non_cached .redistribute_schema",
    }
    return has_names(expected)


@assumption("dp_mesh_dims")
def _has_names_of_spmd() -> bool:
    return has_names({"fsdp._fully_shard._fsdp_param": "._unsharded_dtensor_spec ._dp_dim_indices"})


def has_names(expected: Mapping[str, str]) -> bool:
    """Return whether the source of these modules of torch.distributed has all of these words."""
    for module, names in expected.items():
        source = inspect.getsource(import_module(f"torch.distributed.{module}"))
        if not all(name in source for name in names.split()):
            return False
    return True
