"""Detect `fully_shard` calls that use features that Arignote does not support.

Such a call runs as plain FSDP, because the module may be frozen, like a teacher model. The script
stops with an error only when an optimizer receives those parameters (`unsupported.py`).
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.internals import works
from arignote.base.internals.fsdp import root_of
from arignote.drop_in.fsdp.meshes import Layout
from arignote.drop_in.tracking.workers import ranks_by_host
from arignote.drop_in.unsupported import ONLY_FSDP, OTHER_SHARDING, Obstacle, sharding

_CONTEXT = Obstacle("context parallelism", ONLY_FSDP)
_CONTEXT_DIMENSION = re.compile("cp|sp|(context|sequence)(_parallel)?")
"""Names of context-parallel mesh dimensions, which can only be recognized by their names."""


def obstacle_to(modules: Sequence[nn.Module], layout: Layout) -> Obstacle | None:
    """Return why these modules cannot be sharded within each host, or None if they can."""
    hosts = ranks_by_host()
    counts = [len(ranks) for ranks in hosts]
    if not works("FSDP2") or (layout.named is not None and not works("dp_mesh_dims")):
        advice = "Upgrade Arignote or install an older version of torch."
        return Obstacle(f"FSDP from torch {torch.__version__}", advice)
    if os.environ.get(SHARES_VARIABLE):
        return Obstacle(
            "FSDP together with --shares",
            f"Remove --shares and unset {SHARES_VARIABLE} for this run.",
        )
    if len(set(counts)) > 1:
        feature = f"FSDP on hosts with different numbers of workers ({', '.join(map(str, counts))})"
        return Obstacle(feature, "Start the same number of workers on each host.")
    if any(list(peers) != sorted(peers) for peers in zip(*hosts, strict=True)):
        # The lowest rank of all peers must be on the same host, since its shard is saved.
        return Obstacle(
            "FSDP with ranks that are interleaved across hosts",
            "Assign consecutive ranks to the workers of each host.",
        )
    root = root_of(layout.mesh)
    dimensions = zip(root.mesh_dim_names or (), root.shape, strict=False)
    if any(size > 1 and _CONTEXT_DIMENSION.fullmatch(name) for name, size in dimensions):
        return _CONTEXT
    if layout.workers != sum(counts):
        feature = f"FSDP on only {layout.workers} of the {sum(counts)} workers"
        return Obstacle(f"{feature} (as in tensor, pipeline or expert parallelism)", ONLY_FSDP)
    parameters = [parameter for module in modules for parameter in module.parameters()]
    if layout.annotations_in(modules) and any(map(layout.is_replicated, parameters)):
        feature = "both DTensors and spmd_types annotations in the same fully_shard call"
        return Obstacle(
            feature,
            "Use either DTensors or spmd_types annotations for all parameters in that call.",
        )
    others = (parameter for parameter in parameters if not layout.is_replicated(parameter))
    if (layout.mesh.ndim > 2 and layout.named is None) or any(map(sharding.is_foreign, others)):
        return sharding.obstacle or OTHER_SHARDING
    return None


def context_parallel(original: Any, mesh: Any, *arguments: Any, **options: Any) -> Any:
    """Wrap PyTorch's `context_parallel` to mark the run as unsupported for FSDP training."""
    if mesh.size() > 1:
        sharding.obstacle = _CONTEXT
        sharding.meshes.clear()
    return original(mesh, *arguments, **options)
