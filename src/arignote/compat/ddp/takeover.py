"""One DDP module whose exchange the engine has taken over.

The module is attached as by `arignote.attach`, but with DDP's meanings: the forward pass decides
whether the next backward pass is averaged, all workers weigh alike, buffers follow worker 0, and
optimizers are found instead of named.
"""

from __future__ import annotations

import os
import sys
import weakref
from traceback import walk_stack
from typing import Any, NoReturn

from torch.nn import SyncBatchNorm

from arignote.base import control
from arignote.base.internals import ddp as internals_ddp
from arignote.base.log import logger
from arignote.compat import ddp as door
from arignote.config.exchange_spec import exchange_spec
from arignote.config.rule_spec import rule_spec
from arignote.data.base import tensors_in
from arignote.replica.base import overwrite
from arignote.replica.buffers import buffers_of, load_buffers
from arignote.script import alone, checks
from arignote.script.process import process
from arignote.script.replica import AttachedReplica, open_replica

_PASSES_WITHOUT_OPTIMIZER = 256
"""After this many backward passes without an optimizer, a rule that needs one stops the run."""


class Takeover:
    """Stands in for the reducer of `ddp`, which holds it; see `internals_ddp.Taker`."""

    def __init__(self, ddp: Any) -> None:
        self._ddp = weakref.ref(ddp)
        self._replica: AttachedReplica | None = None
        self._passes, self._has_trained = 0, False
        self._is_used = False
        """Whether a backward pass has followed the last `expect_backward`."""

    def refuse(self, feature: str) -> NoReturn:
        """See `Taker.refuse`."""
        door.refuse(feature)

    def wrapped(self, syncs_buffers: bool) -> None:
        """See `Taker.wrapped`."""
        ddp: Any = self._ddp()
        if ddp.process_group.size() != process().groups.workers.size:
            self.refuse("DDP over a part of the workers")
        trained = {name for name, p in ddp.module.named_parameters() if p.requires_grad}
        if trained & ddp.parameters_to_ignore:
            self.refuse("trained parameters that DDP is told to ignore")
        if any(type(parameter).__name__ == "DTensor" for parameter in ddp.module.parameters()):
            self.refuse("FSDP or another sharding of the weights")
        groups = (m.process_group for m in ddp.module.modules() if isinstance(m, SyncBatchNorm))
        if any(group is not None and group.size() != ddp.process_group.size() for group in groups):
            self.refuse("SyncBatchNorm over a part of the workers")
        own_buffers = {name: buffer.clone() for name, buffer in buffers_of(ddp.module).items()}
        ignored = [p for n, p in ddp.module.named_parameters() if n in ddp.parameters_to_ignore]
        own_values = [parameter.detach().clone() for parameter in ignored]
        replica = self._attach(ddp)
        # The start of a rule gives all workers worker 0's tensors, which DDP does only if asked.
        load_buffers(ddp.module, own_buffers)
        for parameter, values in zip(ignored, own_values, strict=True):
            overwrite(parameter.data, values)
        if syncs_buffers:
            internals_ddp.broadcast_buffers_of(ddp)
        self._begin(ddp, replica)

    def _attach(self, ddp: Any) -> AttachedReplica:
        rule = rule_spec(os.environ.get(control.RULE_VARIABLE) or "bsp")
        exchange = exchange_spec(os.environ.get(control.EXCHANGE_VARIABLE) or "auto")
        if rule.options.asynchronous:
            self.refuse(f"its own loader with the asynchronous rule {rule.name}")
        seconds = door.timeout.total_seconds()
        replica = open_replica(ddp.module, (), rule, exchange, seconds, is_ddp=True)
        replica._comm.timeout_name = "the timeout of init_process_group"
        return replica

    def _begin(self, ddp: Any, replica: AttachedReplica) -> None:
        self._replica, backward = replica, replica._backward
        backward.in_no_sync = True
        # The module keeps its replica alive, and must not keep a wrapper's reducer alive too.
        this, earlier = weakref.ref(self), backward.on_begin

        def on_begin() -> None:
            earlier()
            if (takeover := this()) is not None:
                takeover._on_backward()

        backward.on_begin = on_begin
        if replica._rule.exchanges_weights:
            # Either would make the workers wait for each other in every step.
            internals_ddp.stop_broadcasting_buffers(ddp)
            _let_the_trainer_count_alone()
        for optimizer in list(door.optimizers):
            self.offer(optimizer)
        alone.note_exchange()
        if replica.rank == 0:
            logger.warning(_description(replica))

    def _open(self) -> AttachedReplica | None:
        replica = self._replica
        return None if replica is None or replica._attachment.is_closed else replica

    def offer(self, optimizer: Any) -> None:
        """Follow the steps of `optimizer` from now on, if it updates this module."""
        replica = self._open()
        if replica is None or optimizer in replica.optimizers:
            return
        own = {id(parameter) for parameter in replica.module.parameters()}
        if not any(id(p) in own for group in optimizer.param_groups for p in group["params"]):
            return
        if (
            replica._rule.exchanges_weights
            and type(optimizer).__name__ == "ZeroRedundancyOptimizer"
        ):
            door.refuse("ZeroRedundancyOptimizer, which needs equal weights", "use --rule bsp")
        checks.check_optimizers([optimizer], replica._rule, replica._name)
        replica._add_optimizer(optimizer)

    def before_forward(self, inputs: Any) -> None:
        """See `Taker.before_forward`."""
        replica = self._open()
        if replica is None:
            return
        self._end_expecting(replica)
        replica._stepping.follow_order()
        if replica.module.training:
            rows = (len(tensor) for tensor in tensors_in(inputs) if tensor.ndim)
            replica._stepping.rows += next(rows, 0)

    def expect_backward(self) -> None:
        """See `Taker.expect_backward`."""
        if self._open() is None:
            # The wrapper is a copy, or its module was wrapped again in the meantime.
            ddp: Any = self._ddp()
            if not any(parameter.requires_grad for parameter in ddp.parameters()):
                return
            self._begin(ddp, self._attach(ddp))
        assert self._replica is not None
        self._replica._backward.in_no_sync = self._is_used = False

    def before_step(self, optimizer: Any) -> None:
        """A step of any optimizer begins."""
        replica = self._open()
        if replica is not None and optimizer in replica.optimizers:
            self._end_expecting(replica)

    def _end_expecting(self, replica: AttachedReplica) -> None:
        """Only accumulate from now on, until a forward pass asks for the mean again."""
        if self._is_used:
            replica._backward.in_no_sync = True

    def _on_backward(self) -> None:
        replica, self._is_used = self._replica, True
        assert replica is not None
        if replica._backward.in_no_sync:
            return
        self._passes += 1
        needs_optimizer = replica._rule.exchanges_weights and not replica.optimizers
        if not needs_optimizer and not self._has_trained:
            self._has_trained = True
            control.mark(control.TAKEN_OVER)
        if needs_optimizer and self._passes == _PASSES_WITHOUT_OPTIMIZER:
            door.refuse(f"no torch.optim.Optimizer, in whose step {replica._name} works", "use bsp")


def _let_the_trainer_count_alone() -> None:
    """Let Hugging Face's Trainer divide the loss by this worker's tokens, not by those of all."""
    trainer = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
    for frame, _ in walk_stack(None) if trainer is not None else ():
        caller = frame.f_locals.get("self")
        if trainer is not None and isinstance(caller, trainer):
            caller.args.average_tokens_across_devices = False


def _description(replica: AttachedReplica) -> str:
    rule, module = replica._rule, replica.module
    parameters = sum(parameter.numel() for parameter in replica._replica.trained)
    text = (
        f"{replica._name} takes over the exchange of DDP({type(module).__name__}): {parameters:,} "
        f"parameters, {replica.size} worker{'s' * (replica.size > 1)}, {rule.description}"
    )
    if rule.options.steps_apart > 1 and replica.size > 1:
        text += (
            "; a worker validates and saves its own weights, which lack the others' work since the "
            f"last round (one in {rule.options.steps_apart:,.0f} steps)"
        )
    elif rule.weights_are_local and replica.size > 1:
        text += "; a worker validates and saves its own weights, which lack the others' last steps"
    return text
