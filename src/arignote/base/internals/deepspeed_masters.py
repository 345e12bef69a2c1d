"""Access to the master weights of ZeRO stages 1 to 3, through DeepSpeed's private attributes.

Each function takes the ZeRO optimizer of an engine (`engine.optimizer`).
"""

from __future__ import annotations

from typing import Any, NamedTuple

from arignote.base.internals.deepspeed import stored_part
from arignote.base.lazy import torch

_OF_STAGE_2 = """
    bit16_groups bit16_groups_flat parallel_partitioned_bit16_groups partition_size update_lp_params
"""
_OF_STAGE_3 = """
    sub_group_to_group_id checkpoint_event_prologue checkpoint_event_epilogue
    _reassign_or_swap_out_partitioned_parameters
"""
_SAMPLED_ELEMENTS = 1024


class Partition(NamedTuple):
    """The layout of one flat tensor of ZeRO master weights."""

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


def trained_ids(zero: Any) -> set[int]:
    """Return the ids of the parameters that have master weights, even if they are frozen now."""
    groups = zero.fp16_groups if _is_stage_3(zero) else zero.bit16_groups
    return {id(parameter) for group in groups for parameter in group}


def partitions(zero: Any) -> list[Partition]:
    """Return the layout of each of the `flat_tensors`."""
    if not _is_stage_3(zero):
        return [Partition(index, _spans(zero, index)) for index in range(len(zero.bit16_groups))]
    found = []
    for index, parameters in enumerate(zero.fp16_groups):
        starts = (zero.grad_position[zero.get_param_id(one)][1] for one in parameters)
        places = zip(starts, map(len, map(stored_part, parameters)), strict=True)
        spans = [slice(start, start + length) for start, length in places if length]
        found.append(Partition(zero.sub_group_to_group_id[index], spans))
    return found


def _spans(zero: Any, index: int) -> list[slice]:
    """Return the slice of each parameter in this worker's master weights (stages 1 and 2).

    The parameters are views of a flat tensor with the same layout, so their offsets give the
    slices. DeepSpeed's `_hp_mapping` ignores the order that `round_robin_gradients` gives them.
    """
    size = int(zero.partition_size[index])
    first = zero.bit16_groups_flat[index].storage_offset() + zero.dp_process_group.rank() * size
    places = sorted((one.storage_offset() - first, one.numel()) for one in zero.bit16_groups[index])
    spans = (slice(max(start, 0), min(start + length, size)) for start, length in places)
    return [span for span in spans if span.start < span.stop]


def model_holds_masters(zero: Any) -> bool:
    """Return whether `copy_to_model` would neither undo a script's write nor free its parameters.

    The model's own copy of this worker's partition must equal the master weights, and the script
    must not have gathered any parameters that stage 3 would release.
    """
    # `offload_states` has moved the weights away from the rule's state.
    if any(state.name.endswith("_params") for state in getattr(zero, "offloaded_states", ())):
        return False
    if _is_stage_3(zero):
        parameters = [one for group in zero.fp16_groups for one in group]
        if any(one.ds_status.name != "NOT_AVAILABLE" and not one.ds_persist for one in parameters):
            return False
        stored = [list(filter(len, map(stored_part, group))) for group in zero.fp16_groups]
    else:
        rank = zero.dp_process_group.rank()
        stored = [
            [parts[rank][span] for span in _spans(zero, index)]
            for index, parts in enumerate(zero.parallel_partitioned_bit16_groups)
        ]
    for flat, (_, spans), parts in zip(flat_tensors(zero), partitions(zero), stored, strict=True):
        for span, part in zip(spans, parts, strict=True):
            master = flat.detach()[span]
            # A sample is enough, and avoids copying an offloaded partition to the GPU.
            stride = len(part) // _SAMPLED_ELEMENTS | 1
            if not torch.equal(master[::stride].to(part.dtype).cpu(), part[::stride].cpu()):
                return False
    return True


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
        zero.single_partition_of_fp32_groups = list(
            map(torch.Tensor.copy_, buffers, masters, strict=False)
        )
    try:
        zero.update_lp_params()
    finally:
        zero.single_partition_of_fp32_groups = masters
