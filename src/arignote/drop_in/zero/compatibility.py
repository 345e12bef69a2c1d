"""Check whether a DeepSpeed configuration is supported when ZeRO runs within each host.

Each `unsupported_*` function returns a description of an unsupported feature, or an empty string.
"""

from __future__ import annotations

import os
import re
from typing import Any

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.internals import deepspeed
from arignote.drop_in.zero import hosts

_OLDEST = "0.18.6"
NEWEST_TESTED = "0.20.4"
_SUPPORTED = """
    train_batch_size train_micro_batch_size_per_gpu gradient_accumulation_steps gradient_clipping
    managed_gradient_accumulation optimizer scheduler fp16 bf16 bfloat16 torch_autocast data_types
    zero_optimization zero_allow_untested_optimizer zero_force_ds_cpu_optimizer prescale_gradients
    gradient_predivide_factor communication_data_type seq_parallel_communication_data_type
    disable_allgather activation_checkpointing dataloader_drop_last checkpoint aio pipeline timers
    steps_per_print wall_clock_breakdown memory_breakdown dump_state log_level flops_profiler
    tensorboard wandb comet csv_monitor comms_logger disable_python_gc deterministic_mode
    allgather_size vocabulary_size
"""
"""The top-level config keys that work with a rule."""
_UNSUPPORTED = {
    _OLDEST: """
        amp autotuning compile compression_training curriculum_learning data_efficiency
        data_parallel_size datastates_ckpt eigenvalue elasticity graph_harvesting hybrid_engine
        nebula progressive_layer_drop sequence_parallel_size sparse_attention sparse_gradients
        tensor_parallel use_data_before_expert_parallelism weight_quantization
    """,
    "0.19.2": "expert_parallel",
    "0.19.3": "quantize_training",
    "0.19.6": "gradient_allreduce_op",
    "0.20.2": "quantization",
    "0.20.4": "hifloat8 low_precision",
}
"""The other top-level keys that DeepSpeed reads, by the release that added them.

Earlier releases ignore such a key. Up to `NEWEST_TESTED`, DeepSpeed also ignores every key that is
in neither list, and many published configs contain some.
"""
_OF_ZERO = """
    stage contiguous_gradients reduce_scatter reduce_bucket_size use_multi_rank_bucket_allreduce
    allgather_partitions allgather_bucket_size allgather_sequential overlap_comm sub_group_size
    load_from_fp32_weights offload_param offload_optimizer cpu_offload cpu_offload_param
    cpu_offload_use_pin_memory prefetch_bucket_size param_persistence_threshold leaf_module
    model_persistence_threshold max_live_parameters max_reuse_distance memory_efficient_linear
    gather_16bit_weights_on_model_save stage3_gather_fp16_weights_on_model_save
    module_granularity_threshold use_all_reduce_for_fetch_params ignore_unused_parameters
    round_robin_gradients parameter_alignment override_module_apply log_trace_cache_warnings
    enable_sanity_checks
"""
_OF_OFFLOAD = """
    device pin_memory nvme_path buffer_count buffer_size max_in_cpu pipeline_read pipeline_write
    fast_init cpuadam_cores_perc
"""
_OF_INIT = """
    self module data_parallel_group mem_efficient_linear remote_device pin_memory config enabled
    config_dict_or_path dtype tensor_overrides
"""
_SWITCHES = {"compile": "deepcompile", "tensor_parallel": "autotp_size"}
"""The key that enables a config section, for sections where it is not `enabled`."""
_FEATURES = {
    "hpz|zero_quantized|zeropp|zero_param_parallel": "ZeRO++",
    "mics": "MiCS",
    "zenflow": "ZenFlow",
    "super_offload": "SuperOffload",
    "^compile": "DeepCompile",
    "tensor_parallel": "tensor parallelism",
    "sequence_|data_parallel_size": "sequence parallelism",
    "expert_parallel": "expert parallelism",
}
"""Maps patterns of setting names to the common names of the features that they enable."""


def unsupported_in_run() -> str:
    """Describe an unsupported DeepSpeed version or run option, or return an empty string."""
    version = deepspeed.version()
    if _release(version) < _release(_OLDEST):
        return f"DeepSpeed {version} (the oldest supported version is {_OLDEST})"
    if name := deepspeed.missing_name():
        return f"DeepSpeed {version}, which does not have {name}"
    return "DeepSpeed together with --shares" if os.environ.get(SHARES_VARIABLE) else ""


def unsupported_in_init(given: dict[str, Any]) -> str:
    """Describe an unsupported argument of `zero.Init`, or return an empty string."""
    group = given.get("data_parallel_group")
    if group is not None and group.size() != sum(hosts.sizes()):
        return "zero.Init on a subset of the workers"
    if given.get("remote_device") == "nvme":
        return "DeepSpeed's NVMe offload"
    config = deepspeed.config_of_init(given)
    unknown = _unsupported_setting(
        {name: value for name, value in given.items() if value}, _OF_INIT
    )
    return (
        unknown
        or _unsupported_hosts()
        or (_unsupported_in_zero(config.zero_config) if config else "")
    )


def unsupported_in_engine(given: dict[str, Any]) -> str:
    """Describe an unsupported feature in an engine's arguments, or return an empty string."""
    config, layers = given["config_class"], list(given["model"].modules())
    settings = deepspeed.settings_of(config)
    modules = {kind.__module__ for one in {*map(type, layers)} for kind in one.__mro__}
    if "deepspeed.runtime.pipe.module" in modules:
        return "DeepSpeed's pipeline parallelism"
    if any(
        name.startswith(("deepspeed.moe", "deepspeed.module_inject.auto_ep")) for name in modules
    ):
        return "DeepSpeed's mixture-of-experts layers"
    unsupported = {name: value for name, value in settings.items() if _is_unsupported(name)}
    if unknown := _unsupported_setting(unsupported) or _unsupported_in_zero(config.zero_config):
        return unknown
    if given.get("mpu") or given.get("mesh_device") or deepspeed.has_other_parallelism():
        return "DeepSpeed's tensor or sequence parallelism"
    if (settings.get("checkpoint") or {}).get("writer"):
        return "DeepSpeed's setting checkpoint.writer"
    optimizer = given.get("optimizer")
    name = config.optimizer_name if optimizer is None else type(optimizer).__name__
    return unsupported_optimizer(name or "") or (
        _unsupported_hosts() if config.zero_enabled else ""
    )


def unsupported_optimizer(name: str) -> str:
    """Describe the optimizer if it is unsupported (1-bit or Muon), or return an empty string.

    These optimizers process or send gradients before Arignote can average them.
    """
    if re.search("onebit|zeroone", name.lower()):
        return f"DeepSpeed's 1-bit optimizers ({name})"
    return "DeepSpeed with Muon" if "muon" in name.lower() else ""


def misses_last_micro_batch(optimizer: Any) -> bool:
    """Return whether DeepSpeed reduces the gradients before it has added the last micro-batch."""
    is_affected = _release(deepspeed.version()) < (0, 19)
    return is_affected and deepspeed.accumulates_after_backward(optimizer)


def is_listed(key: str) -> bool:
    """Return whether a top-level config key is listed as either supported or unsupported."""
    return any(key in keys.split() for keys in (_SUPPORTED, *_UNSUPPORTED.values()))


def untested_keys(settings: dict[str, Any]) -> list[str]:
    """Return the unrecognized config keys if DeepSpeed is newer than the last tested version."""
    is_newer = _release(deepspeed.version()) > _release(NEWEST_TESTED)
    return [key for key in settings if is_newer and not is_listed(key)]


def _is_unsupported(key: str) -> bool:
    release = _release(deepspeed.version())
    return any(
        key in keys.split() and _release(added) <= release for added, keys in _UNSUPPORTED.items()
    )


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def _unsupported_hosts() -> str:
    sizes = hosts.sizes()
    counts = ", ".join(map(str, sizes))
    return (
        f"ZeRO on hosts with different numbers of workers ({counts})" if len(set(sizes)) > 1 else ""
    )


def _unsupported_in_zero(section: Any) -> str:
    changes = deepspeed.changes_of(section)
    for offload in filter(None, map(changes.get, ("offload_optimizer", "offload_param"))):
        if offload.device == "nvme":
            return "DeepSpeed's NVMe offload"
        if unknown := _unsupported_setting(deepspeed.changes_of(offload), _OF_OFFLOAD):
            return unknown
    # Each of these differs from its default, so even False turns something on.
    return _unsupported_setting(
        {name: value is False or value for name, value in changes.items()}, _OF_ZERO
    )


def _unsupported_setting(settings: dict[str, Any], known: str = "") -> str:
    for name, value in settings.items():
        if name not in known.split() and _is_on(name, value):
            usual = (its for pattern, its in _FEATURES.items() if re.search(pattern, name))
            feature = next(usual, "")
            return f"DeepSpeed's {feature} ({name})" if feature else f"DeepSpeed's setting {name}"
    return ""


def _is_on(name: str, value: Any) -> bool:
    if isinstance(value, dict) and (name in _SWITCHES or "enabled" in value):
        name = _SWITCHES.get(name, "enabled")
        value = value.get(name)
    is_size = name.endswith("_size") and isinstance(value, int)
    return value > 1 if is_size else value not in (None, False, {}, "auto", "mean")
