"""Access to the master weights of ZeRO stages 1 to 3, through DeepSpeed's private attributes.

Each function takes the ZeRO optimizer of an engine (`engine.optimizer`).
"""

from __future__ import annotations

from typing import Any, NamedTuple

from arignote.base.internals.deepspeed import stored_part
from arignote.base.lazy import torch

_OF_STAGE_2 = "bit16_groups update_lp_params"
_OF_STAGE_3 = """
    sub_group_to_group_id checkpoint_event_prologue checkpoint_event_epilogue
    _reassign_or_swap_out_partitioned_parameters
"""


class Partition(NamedTuple):
    """A flat tensor of master weights."""

    group: int
    """The index of its parameter group in the underlying optimizer."""
    spans: list[slice]
    """Where each parameter's elements are. The padding between them may contain NaN."""


def _is_stage_3(zero: Any) -> bool:
    return hasattr(zero, "fp32_partitioned_groups_flat")


def missing_attribute(zero: Any) -> str:
    """Return an attribute that this module needs and `zero` does not have, or an empty string."""
    needed = _OF_STAGE_3 if _is_stage_3(zero) else _OF_STAGE_2
    return next((name for name in needed.split() if not hasattr(zero, name)), "")


def flat_tensors(zero: Any) -> list[torch.Tensor]:
    """Return this worker's master weights, as the underlying optimizer sees them."""
    if _is_stage_3(zero):
        return list(zero.fp32_partitioned_groups_flat)
    return list(zero.single_partition_of_fp32_groups)


def partitions(zero: Any) -> list[Partition]:
    """Return the layout of each of the `flat_tensors`."""
    found = []
    is_stage_3 = _is_stage_3(zero)
    for index, parameters in enumerate(zero.fp16_groups if is_stage_3 else zero.bit16_groups):
        if is_stage_3:
            starts = (zero.grad_position[zero.get_param_id(one)][1] for one in parameters)
            places = list(zip(starts, map(len, map(stored_part, parameters)), strict=True))
        else:
            mappings = (one._hp_mapping for one in parameters if one._hp_mapping is not None)
            addresses = (mapping.hp_fragment_address for mapping in mappings)
            places = sorted((address.start, address.numel) for address in addresses)
        spans = [slice(start, start + length) for start, length in places if length]
        found.append(Partition(zero.sub_group_to_group_id[index] if is_stage_3 else index, spans))
    return found


def copy_to_model(zero: Any) -> None:
    """Write the master weights to the model's parameters. All ranks on the host must call this."""
    if _is_stage_3(zero):
        # Stage 3 keeps small parameters gathered, so they must be released and gathered again.
        zero.checkpoint_event_prologue()
        for index in range(len(zero.fp16_groups)):
            zero._reassign_or_swap_out_partitioned_parameters(index)
        zero.checkpoint_event_epilogue()
        return
    masters = zero.single_partition_of_fp32_groups
    # A direct copy of offloaded weights would allocate a 16-bit temporary in pageable memory.
    if buffers := getattr(zero, "param_buffer_of_bit16_for_cpu_offload_groups", None):
        zero.single_partition_of_fp32_groups = list(map(torch.Tensor.copy_, buffers, masters))
    try:
        zero.update_lp_params()
    finally:
        zero.single_partition_of_fp32_groups = masters
