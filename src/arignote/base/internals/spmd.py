"""Hide and restore the `spmd_types` annotations that FSDP reads from unsharded parameters.

The annotations refer to the axes of the script's mesh, so torch rejects them on another mesh. Under
data parallelism they only mark a parameter as replicated, which FSDP assumes for any plain tensor.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from arignote.base.internals.dtensor import mesh_of

_TYPES = "_local_type"
"""The tensor attribute that stores the SPMD type for each mesh axis."""
Annotations = Mapping[tuple[Any, str], Any]
"""The SPMD types of parameters, keyed by (module, parameter name)."""


def of_whole_parameters(modules: Iterable[Any]) -> Annotations:
    """Return the annotations of the non-DTensor parameters that are marked as fully replicated."""
    spmd = sys.modules.get("spmd_types")
    if spmd is None:
        return {}
    return {
        (layer, name): types
        for module in modules
        for layer in module.modules()
        for name, parameter in layer.named_parameters(recurse=False, remove_duplicate=False)
        if mesh_of(parameter) is None
        and (types := vars(parameter).get(_TYPES))
        and all(one is spmd.R for one in types.values())
    }


@contextmanager
def hidden(annotations: Annotations) -> Iterator[None]:
    """Temporarily remove these annotations from their parameters."""
    before = [(getattr(*place), types) for place, types in annotations.items()]
    for parameter, _ in before:
        vars(parameter).pop(_TYPES, None)
    try:
        yield
    finally:
        for parameter, types in before:
            setattr(parameter, _TYPES, types)


def restore_when_gathered(holders: Iterable[Any], annotations: Annotations, workers: int) -> None:
    """Make FSDP restore the annotations on all-gathered parameters while type checking is on."""
    for holder in holders if annotations else ():
        place = holder._module_info.module, holder._module_info.param_name
        if types := annotations.get(place):
            spmd = sys.modules["spmd_types"]
            if math.prod(axis.size() for axis in types) < workers:
                types = dict.fromkeys(spmd.current_mesh() or types, spmd.R)
            holder._restore_spmd_types = partial(_annotate, spmd, types)


def _annotate(spmd: Any, types: Any, gathered: Any) -> None:
    if spmd.is_type_checking():
        spmd.assert_type(gathered, types)
