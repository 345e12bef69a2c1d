"""Hook into an FSDP script's training loop, and start synchronizing the shards that it trains.

Scripts load and freeze weights after `fully_shard`, and some sharded models are never trained. So a
session starts only at the end of a backward pass, or in a step whose closure will run that pass.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from arignote.base import internals, wording
from arignote.base.internals import fsdp as internals_fsdp
from arignote.base.rule_names import rule_option
from arignote.drop_in.checks import unused_rule
from arignote.drop_in.checks.inputs import report_inputs
from arignote.drop_in.checks.same_optimizers import OptimizerCheck
from arignote.drop_in.evaluation.triggers import AVERAGES_TO_EVALUATE
from arignote.drop_in.fsdp import first_use, hosts, with_qsgd
from arignote.drop_in.fsdp.frozen import FrozenShards
from arignote.drop_in.fsdp.loads import loads
from arignote.drop_in.fsdp.model import Model, models, unit_of
from arignote.drop_in.fsdp.shard_access import shard_access
from arignote.drop_in.fsdp.steps import ShardedSteps, hosts_differ
from arignote.drop_in.fsdp.traffic import traffic
from arignote.drop_in.tracking import optimizers
from arignote.drop_in.unsupported import equal_weights_rule, is_sharded, refuse
from arignote.session.record import of_process


def install() -> None:
    """Install the hooks for FSDP's forward pass, the backward pass and optimizer steps."""
    internals_fsdp.before_outermost_forward(_before_forward)
    internals_fsdp.after_outermost_forward(_after_forward)
    internals_fsdp.replace_method(FSDPModule, "unshard", _unshard)
    internals_fsdp.after_reductions(_after_reductions)
    internals.patch_of_backward(_backward).hold()
    register_optimizer_step_pre_hook(_before_step)


def _unshard(original: Any, module: nn.Module, *arguments: Any, **options: Any) -> Any:
    if unit := unit_of(module):
        first_use.agree(unit.model)
        for steps in _steps_of([unit.model]):
            steps.forwarded.clear()  # The script now needs the gathered parameters itself.
    return original(module, *arguments, **options)


@internals.not_compiled
def _before_forward(module: nn.Module, inputs: Any) -> None:
    unit = unit_of(module)
    if unit is None or internals.is_in_backward():
        return
    model = unit.model
    _complete_loads(model)
    if not torch.is_grad_enabled():
        for steps in _steps_of([model]):
            if steps.evaluations is not None:
                steps.evaluations.before_inference()
        return
    report_inputs(module, inputs)
    for steps in _steps_of([model]):
        unit.state.before_backward(functools.partial(_before_backward, model))
        steps.session.module.training = module.training
        # Without a sharded root, each layer is a model, and the samples must count only once.
        steps.before_forward(inputs if steps.shards[0] in model.shards else ())
        steps.forwarded.add(model.module)


@internals.not_compiled
def _after_forward(module: nn.Module, outputs: Any) -> None:
    if (unit := unit_of(module)) and torch.is_grad_enabled():
        for steps in _steps_of([unit.model]):
            if steps.evaluations is not None:
                steps.evaluations.pending.end(outputs)


def _complete_loads(model: Model) -> None:
    """Synchronize initial or newly loaded weights before forward. All ranks must call this."""
    loads.has_broadcast = False
    first_use.agree(model)
    if not model.has_run or model.loads_seen != loads.common:
        traffic.report(shard.parameter() for shard in model.shards)
    traffic.forget()
    model.has_run = True
    model.loads_seen = loads.common
    for steps in model.steps if torch.is_grad_enabled() else ():
        steps.after_loads(loads.common)


@internals.not_compiled
def _before_backward(model: Model) -> None:
    for steps in _steps_of([model]):
        steps.before_backward()


def _backward(original: Any, *arguments: Any, **options: Any) -> None:
    # Reentrant activation checkpointing runs nested backward passes.
    if internals.is_in_backward():
        original(*arguments, **options)
        return
    rules = list(with_qsgd.rules.values())
    for qsgd in rules:
        qsgd.sees_end = True
    try:
        original(*arguments, **options)
    except BaseException:
        # The script may catch the error and continue, for example after running out of memory.
        for shard in (shard for model in models for shard in model.shards):
            shard.add_earlier()
        for qsgd in rules:
            qsgd.link.abandon()
        raise
    finally:
        for qsgd in rules:
            qsgd.sees_end = False
    _end_pass([model for model in models if model.is_due()])


def _after_reductions(root: nn.Module) -> None:
    unit = unit_of(root)
    if unit is None or internals.is_in_backward():
        return
    if unit.model.is_due(is_finalized=True):
        _end_pass([unit.model])


def _end_pass(reached: Sequence[Model]) -> None:
    """Pass the gradients that FSDP has reduced to the rule. All ranks must call this."""
    if not reached:
        return
    for model in reached:
        model.reduced.clear()
    if with_qsgd.is_running():
        for qsgd in with_qsgd.rules.values():
            qsgd.end_pass(_name_of(reached), [shard for model in reached for shard in model.shards])
        _optimizer_check()
        return
    # The first start runs self-test backward passes, so `reduced` must already be empty.
    _start(reached)
    for steps in _steps_of(reached):
        steps.note_pass()
    for model in reached:
        if model.frozen_check is not None:
            model.frozen_check.on_pass()
    for steps in _steps_of(reached):
        steps.average()
    for open_steps in optimizers.open_steps():
        open_steps.after_backward()


@functools.cache
def _optimizer_check() -> OptimizerCheck:
    """Start comparing the optimizers under `qsgd`, which treats all FSDP models as one."""

    def names() -> dict[int, str]:
        running = list(models) if with_qsgd.is_running() else []
        return {id(shard.parameter()): shard.name for model in running for shard in model.shards}

    return OptimizerCheck([peer.rank for peer in hosts.grid().peers.peers], names)


def _steps_of(some: Sequence[Model]) -> list[ShardedSteps]:
    found = dict.fromkeys(steps for model in some for steps in model.steps)
    return [steps for steps in found if not steps.session.is_closed]


@internals.not_compiled
def _before_step(optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling() or internals_fsdp.is_creating_state(optimizer):
        return
    shard_access.note_step()
    if internals.is_in_backward():
        if hosts_differ() and any(map(hosts.is_ours, optimizer.param_groups[0]["params"])):
            refuse(
                "FSDP with optimizer steps inside the backward pass",
                f"Use {equal_weights_rule()} instead.",
            )
        unused_rule.note_training()
        return
    # The script may have deferred synchronization to another backward pass that never ran.
    unfinished = [model for model in models if model.reduced]
    _end_pass(_updated_by(optimizer, unfinished))
    if not with_qsgd.is_running():
        _start(_updated_by(optimizer, [model for model in models if model.without_session()]))
    if not (of_process.is_taken_over or of_process.has_warned or optimizers.open_steps()):
        _look_for_late_adapters(optimizer)


def _look_for_late_adapters(optimizer: Optimizer) -> None:
    """Warn if the optimizer trains only parameters that were added after the model was sharded."""
    own = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    layers = (model.module() for model in models if model.has_run and not model.without_session())
    if any(
        id(parameter) in own and not is_sharded(parameter)
        for m in layers
        if m is not None
        for parameter in m.parameters()
    ):
        # The generic warning would suggest a DDP wrapper, which does not apply to this script.
        of_process.has_warned = True
        hosts.say(
            f"{rule_option()} has no effect because none of the trainable parameters are managed "
            "by fully_shard. The Trainer averages their gradients one by one over the network, and "
            "other scripts may not average them at all. Add adapters before sharding the model. "
            "With transformers, remove distributed_config and pass fsdp=True to the Trainer."
        )


def _updated_by(optimizer: Optimizer, some: Sequence[Model]) -> list[Model]:
    if not some:
        return []
    own = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    return [model for model in some if any(id(shard.parameter()) in own for shard in model.shards)]


def _start(some: Sequence[Model]) -> None:
    """Start synchronizing the models' trainable shards, grouping models by shared optimizer."""
    waiting = [model for model in some if model.without_session()]
    while waiting:
        together = {waiting[0]}
        for optimizer in list(optimizers.created):
            updated = _updated_by(optimizer, waiting)
            if together.intersection(updated):
                together.update(updated)
        _start_together([model for model in waiting if model in together])
        waiting = [model for model in waiting if model not in together]


def _start_together(some: Sequence[Model]) -> None:
    for model in some:
        first_use.agree(model)
    shards = [shard for model in some for shard in model.without_session()]
    steps = ShardedSteps(shards, some[0].loads_seen)
    for model in some:
        model.steps.append(steps)
        # The check only needs a sample, so one shard of each parameter is enough.
        if steps.trickles_between_hosts and not (model.frozen_check or hosts.grid().host.rank):
            model.frozen_check = FrozenShards(model)
    if not steps.trickles_between_hosts:
        hosts.say(_description(some, steps))
    sessions = [steps.session for steps in optimizers.open_steps()]
    exchanged = {id(parameter) for session in sessions for parameter in session.replica.trained}
    for optimizer in steps.session.optimizers:
        plain = (
            p for group in optimizer.param_groups for p in group["params"] if not is_sharded(p)
        )
        if any(parameter.requires_grad and id(parameter) not in exchanged for parameter in plain):
            _mention_unsharded()


def _name_of(some: Sequence[Model]) -> str:
    return f"FSDP({', '.join(dict.fromkeys(model.name for model in some))})"


def _description(some: Sequence[Model], steps: ShardedSteps) -> str:
    grid = hosts.grid()
    session = steps.session
    parameters = sum(shard.parameter().numel() for shard in steps.shards)
    workers = "workers" if grid.host.size > 1 else "worker"
    text = (
        f"{_name_of(some)} with {parameters:,} parameters on {grid.peers.size} hosts with "
        f"{grid.host.size} {workers} each ({session.rule.description})"
    )
    if narrow := next(filter(None, (shard.wire_dtype for shard in steps.shards)), None):
        text += f", sending gradients as {str(narrow).removeprefix('torch.')} like FSDP does"
    own = "Each host evaluates its own weights, and checkpoints contain the first host's weights."
    if steps.evaluations is not None:
        own = AVERAGES_TO_EVALUATE
    return wording.takes_over([own] if session.rule.weights_are_local else [], session.name, text)


@functools.cache
def _mention_unsharded() -> None:
    hosts.say(
        "the optimizer has parameters that are not managed by fully_shard, so neither FSDP nor "
        "Arignote synchronizes them. Shard these parameters too, unless the script averages their "
        "gradients itself."
    )
