"""Patch DeepSpeed engines and `zero.Init` to partition models within each host where supported.

An unsupported engine runs as plain DeepSpeed, and causes an error only if it is trained. Evaluation
scripts and frozen teacher models therefore work under every rule.
"""

from __future__ import annotations

import functools
import gc
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from arignote.base import failure, internals, rule_names
from arignote.base.internals import deepspeed
from arignote.base.rule_names import has_our_launcher, rule_option
from arignote.comm.waiting import say
from arignote.drop_in.checks import inputs, unused_rule
from arignote.drop_in.tracking import collectives
from arignote.drop_in.unsupported import Obstacle, refuse, stop
from arignote.drop_in.zero import compatibility, hosts, weights
from arignote.drop_in.zero.masters import unsupported_feature
from arignote.drop_in.zero.mean import Mean
from arignote.session.process import process
from arignote.session.record import of_process

_obstacles: WeakKeyDictionary[Any, Obstacle] = WeakKeyDictionary()
"""For each engine that must not train, the reason."""
_means: WeakKeyDictionary[Any, Mean] = WeakKeyDictionary()
"""The synchronizer of each supported engine. A ZeRO optimizer with partitions is also a key."""
_building: list[bool] = []
"""For each engine under construction, whether it is partitioned within each host."""


def _trickle() -> str:
    """Return the `trickle` part of the selected rule with its options, or an empty string."""
    outer = os.environ.get(rule_names.RULE_VARIABLE, "").rpartition("/")[2]
    return outer if rule_names.rule_name(outer) == "trickle" else ""


def _rule_applies(*, may_train: bool) -> bool:
    """Return whether the selected rule allows partitioning a model within each host.

    Under trickle, a DDP script may use ZeRO-3 to spread a frozen teacher over all hosts. That model
    is left alone if it has no optimizer, or if DDP is already running.
    """
    if _trickle():
        return hosts.has_grid() or (may_train and collectives.progress is None)
    return rule_names.is_qsgd(os.environ.get(rule_names.RULE_VARIABLE))


def begin_init(original: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
    """Wrap `zero.Init.__init__` to partition parameters within each host where supported."""
    given = deepspeed.arguments_of(original, *arguments, **options)
    if _rule_applies(may_train=True) and given.get("enabled", True) and all(_building):
        deepspeed.create_default_group()
        if hosts.is_multi_host() and not (
            compatibility.unsupported_in_run() or compatibility.unsupported_in_init(given)
        ):
            _prepare(has_zero=True)
            return original(**given | {"data_parallel_group": hosts.grid().host})
    return original(*arguments, **options)


def build(original: Callable[..., None], engine: Any, /, *arguments: Any, **options: Any) -> None:
    """Wrap `DeepSpeedEngine.__init__` to run ZeRO within each host and apply the selected rule."""
    given = deepspeed.arguments_of(original, engine, *arguments, **options)
    of_process.has_wrapper = True
    is_trained = any(parameter.requires_grad for parameter in given["model"].parameters())
    if (obstacle := _obstacle_of(given)) is not None:
        # An optimizer that only the configuration names may never be used.
        if is_trained and given.get("optimizer") is not None:
            refuse(*obstacle)
        _obstacles[engine] = obstacle
    is_served = obstacle is None and hosts.is_multi_host()
    if is_served:
        _prepare(has_zero=given["config_class"].zero_enabled)
        _forget_replaced(given["model"])
        _warn_about(*compatibility.untested_keys(deepspeed.settings_of(given["config_class"])))
    is_within = is_served and hosts.grid().peers is not None
    with _built(is_within=is_within):
        original(engine, *arguments, **options)
    if not is_served:
        return
    if engine.basic_optimizer is not None:
        _serve(engine)
    # Without our launcher, a host may have no other way to get the files.
    keeps_own_files = engine.use_node_local_storage() and not has_our_launcher()
    if 0 not in hosts.grid().own and not keeps_own_files:
        deepspeed.save_no_copies(engine)


def train(original: Callable[..., Any], engine: Any, /, *arguments: Any, **options: Any) -> Any:
    """Wrap an engine's training methods to stop with an error if the engine is unsupported."""
    if engine in _obstacles:
        refuse(*_obstacles[engine])
    if not (of_process.is_taken_over or hosts.is_multi_host()):
        unused_rule.note_training()
        if not of_process.rank:
            say("the rule has no effect because all DeepSpeed workers are on the same host")
    return original(engine, *arguments, **options)


def _obstacle_of(given: dict[str, Any]) -> Obstacle | None:
    has_optimizer = given.get("optimizer") is not None or given["config_class"].optimizer_name
    if not _rule_applies(may_train=bool(has_optimizer)):
        advice = (
            f"Use {rule_option(rule_names.AUTO_RULE)} instead, or run the script without a rule."
        )
        return Obstacle("DeepSpeed", advice)
    if not hosts.is_multi_host():
        return None
    feature = compatibility.unsupported_in_run() or compatibility.unsupported_in_engine(given)
    groups = {*map(deepspeed.group_of, given["model"].parameters())} - {None}
    if not (feature or all(map(hosts.is_of_host, groups))):
        feature = "zero.Init with a custom process group, ZeRO++ or NVMe offload"
    return Obstacle(feature, "") if feature else None


@contextmanager
def _built(*, is_within: bool) -> Iterator[None]:
    _building.append(is_within)
    try:
        with deepspeed.partitioning_over(hosts.grid().host) if is_within else nullcontext():
            yield
    finally:
        _building.pop()


def _prepare(*, has_zero: bool) -> None:
    _install()
    if has_zero:
        failure.memory_cause = (
            f"with {rule_option()}, ZeRO partitions the model only across the workers of each "
            "host, so the model must fit on one host. Without a rule, the model is partitioned "
            "across all hosts."
        )


def _forget_replaced(module: Any) -> None:
    """Release old DeepSpeed engines for `module` before its new engine allocates memory."""
    if hosts.trained_engines:
        gc.collect()
    for engine in list(hosts.trained_engines):
        if hosts.is_replaced(engine, module):
            hosts.trained_engines.discard(engine)
    if process().rules_without_session:
        from arignote.drop_in.zero.with_trickle import end_replaced

        end_replaced(module)


@functools.cache
def _warn_about(*keys: str) -> None:
    """Warn about untested config keys, only once even if the script builds several engines."""
    if keys and not of_process.rank:
        say(
            f"your DeepSpeed config has keys that Arignote does not recognize: "
            f"{', '.join(map(str, keys))}. DeepSpeed {deepspeed.version()} is newer than the last "
            f"tested version ({compatibility.NEWEST_TESTED}), so these keys may enable features "
            f"that do not work correctly with {rule_option()}. In that case, run the script "
            f"without {rule_option()}."
        )


def _serve(engine: Any) -> None:
    feature = compatibility.unsupported_optimizer(type(engine.basic_optimizer).__name__)
    if name := deepspeed.unknown_optimizer(engine, hosts.grid().host):
        feature = feature or f"DeepSpeed {deepspeed.version()} with {name}"
    if feature:
        _obstacles[engine] = Obstacle(feature, "")
        return
    if compatibility.misses_last_micro_batch(engine.optimizer):
        _obstacles[engine] = Obstacle(
            f"DeepSpeed {deepspeed.version()} with ZeRO-1, bf16 and fp32 gradient accumulation",
            "With these settings, DeepSpeed does not average the gradients of each step's last "
            "micro-batch, even without Arignote. Upgrade to DeepSpeed 0.19 or later.",
        )
        return
    if _trickle() and (feature := unsupported_feature(engine)):
        advice = f"Use {rule_option(rule_names.AUTO_RULE)} instead."
        _obstacles[engine] = Obstacle(f"trickle with {feature}", advice)
        return
    _means[engine] = mean = Mean(engine, _trickle())
    engine.register_forward_pre_hook(_report_inputs, with_kwargs=True)
    if deepspeed.has_partitions(engine.optimizer):
        _means[engine.optimizer] = mean
        deepspeed.before_reading(engine.module, mean.before_reading)


@internals.not_compiled
def _report_inputs(engine: Any, *given: Any) -> None:
    inputs.report_inputs(engine.module, given)


@functools.cache
def _install() -> None:
    weights.install()
    deepspeed.replace(deepspeed.CONFIGURE_DISTRIBUTED_MODEL, _place_model)
    deepspeed.replace(deepspeed.REDUCE_NON_EXPERT_GRADIENTS, _all_reduce)
    deepspeed.replace("DeepSpeedEngine.load_module_state_dict", _load_module)
    deepspeed.replace(deepspeed.LOAD_ZERO_CHECKPOINT, _load_partitions)
    stage_2, stage_3 = "DeepSpeedZeroOptimizer", "DeepSpeedZeroOptimizer_Stage3"
    for method, when, call in (
        (f"{stage_2}.overlapping_partition_gradients_reduce_epilogue", _after, Mean.after_backward),
        (f"{stage_3}.overlapping_partition_gradients_reduce_epilogue", _after, Mean.after_backward),
        (deepspeed.STAGE_3_PRE_STEP, _after, Mean.before_step),
        (f"{stage_3}.get_fp32_grad_for_param", _before, Mean.before_reading),
    ):
        deepspeed.replace(method, functools.partial(when, call))
    deepspeed.replace(f"{stage_2}.step", _step_of_stage_2)
    deepspeed.replace(f"{stage_3}.step", _step)
    deepspeed.replace(deepspeed.STAGE_2_UPDATE_SCALE, _update_scale)
    deepspeed.replace(deepspeed.STAGE_3_UPDATE_SCALE, _update_scale)


def _step(original: Callable[..., Any], zero: Any, *more: Any, **named: Any) -> Any:
    update = functools.partial(original, zero, *more, **named)
    return _means[zero].step(update) if zero in _means else update()


def _step_of_stage_2(original: Callable[..., Any], zero: Any, *more: Any, **named: Any) -> Any:
    return _step(functools.partial(_before, Mean.before_step, original), zero, *more, **named)


def _update_scale(original: Callable[..., None], zero: Any, has_overflow: bool = False) -> None:
    if zero in _means:
        zero.overflow = has_overflow = _means[zero].shared_overflow(has_overflow)
    _after(Mean.after_verdict, original, zero, has_overflow)


def _before(
    call: Callable[[Mean], None], original: Callable[..., Any], zero: Any, *more: Any, **named: Any
) -> Any:
    if zero in _means:
        call(_means[zero])
    return original(zero, *more, **named)


def _after(
    call: Callable[[Mean], None], original: Callable[..., Any], zero: Any, *more: Any, **named: Any
) -> None:
    original(zero, *more, **named)
    if zero in _means:
        call(_means[zero])


def _all_reduce(original: Callable[..., None], engine: Any, gradients: Any, *more: Any) -> None:
    if engine in _means:
        _means[engine].of_whole(gradients)
    else:
        original(engine, gradients, *more)


def _place_model(original: Callable[..., None], engine: Any, model: Any) -> None:
    """Set up the engine's model, and then copy the first host's ZeRO-3 partitions to all hosts.

    A host with one worker gathers partitions without copying, so they may have been modified.
    """
    original(engine, model)
    parts = [deepspeed.stored_part(one) for one in model.parameters() if deepspeed.group_of(one)]
    if _building and _building[-1] and parts:
        source = hosts.grid().ranks[0][hosts.grid().own.index(dist.get_rank())]
        take = functools.partial(weights.take_from_, source, parts, engine.device)
        hosts.run_collective("deepspeed.initialize", take)


def _load_module(
    original: Callable[..., Any], engine: Any, checkpoint: Any, *more: Any, **named: Any
) -> Any:
    if engine.zero_optimization_partition_weights():
        _check_size(engine, checkpoint.get("dp_world_size"))
    return _before(Mean.before_load, original, engine, checkpoint, *more, **named)


def _load_partitions(original: Callable[..., Any], engine: Any, *more: Any, **named: Any) -> Any:
    _check_size(engine, engine.loaded_checkpoint_dp_world_size)
    result = _before(Mean.before_load, original, engine, *more, **named)
    if engine.optimizer in _means:
        # The loading has given each parameter new methods.
        deepspeed.before_reading(engine.module, _means[engine].before_reading)
    return result


def _check_size(engine: Any, saved: int | None) -> None:
    own = engine.seq_dp_world_size
    is_within = hosts.is_of_host(engine.seq_data_parallel_group)
    if is_within and saved not in (None, own) and not engine.load_universal_checkpoint():
        stop(
            f"the checkpoint has {saved} ZeRO partitions, but this run has {own}, because "
            f"{rule_option()} partitions the model across the workers of one host. Load the "
            f"checkpoint on {saved} workers without a rule, or convert it with DeepSpeed's "
            "ds_to_universal.py and set checkpoint.load_universal in the DeepSpeed config."
        )
