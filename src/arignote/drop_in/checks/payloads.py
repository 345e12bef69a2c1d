"""Work out which tensors a script's collective call sends and overwrites, and their size."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from arignote.base import internals
from arignote.base.internals.ddp import Collective
from arignote.base.internals.fsdp import local_tensor

_INPUTS = (
    "self",
    "inputs",
    "input",
    "input_list",
    "input_tensor",
    "input_tensor_list",
    "tensor",
    "tensors",
)
"""The parameter names that torch.distributed functions use for their input tensors."""
_OUTPUTS = ("tensor_list", "output_tensor")


class Payload(NamedTuple):
    """The tensors that one collective call reads and writes on this worker."""

    is_sum: bool
    """Whether the workers' tensors are reduced, rather than only copied."""
    given: list[Tensor]
    """The tensors that this worker sends."""
    written: list[Tensor]
    """The script's tensors that a gather or a broadcast overwrites."""
    elements: int
    """The element count of the full result, before any scatter and including all gathered parts."""
    size_bytes: int


def payload_of(collective: Collective, workers: int) -> Payload | None:
    """Return the tensors and size of a collective call, or None if it has no tensor inputs."""
    name = collective.name
    arguments = collective.arguments
    inputs = _tensors(arguments, _INPUTS)
    if not inputs:
        return None
    given = inputs
    written = _tensors(arguments, _OUTPUTS) if "all_gather" in name else []
    is_sum = "reduce" in name
    elements = sum(tensor.numel() for tensor in written or inputs)
    if name in ("broadcast", "scatter"):
        written = [] if collective.is_functional else inputs
        if name == "scatter" and not collective.is_functional:
            given = _tensors(arguments, ("scatter_list",))
            elements *= workers
        elif not _is_source(collective):
            given = []
    elif "gather" in name and not written:
        elements *= workers
    return Payload(is_sum, given, written, elements, elements * inputs[0].element_size())


def dense_values(tensor: Tensor) -> Tensor:
    """Return the locally stored values of a tensor that may be sparse or sharded."""
    tensor = local_tensor(tensor)
    return internals.sparse_parts(tensor)[1] if tensor.is_sparse else tensor


def _tensors(arguments: dict[str, Any], names: tuple[str, ...]) -> list[Tensor]:
    value = next((arguments[name] for name in names if name in arguments), None)
    values = value if isinstance(value, list | tuple) else [value]
    return [dense_values(value) for value in values if isinstance(value, Tensor)]


def _is_source(collective: Collective) -> bool:
    arguments = collective.arguments
    if arguments.get("src") is not None and not collective.is_functional:
        return bool(arguments["src"] == torch.distributed.get_rank())
    source = arguments.get("group_src", arguments.get("src"))
    return bool(source == torch.distributed.get_rank(collective.group))
