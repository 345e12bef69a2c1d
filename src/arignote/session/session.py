"""Connect a module in the user's training loop to a synchronization rule.

`attach` and DDP scripts both use this interface:

    start         `start_session` builds the rule, and gives all workers worker 0's weights.
    a pass        `begin_pass` is called when a backward pass begins.
    a step        `begin_step` and `end_step` surround each `optimizer.step()`. The rule runs in
                  the last optimizer's step.
    close         `close` finishes the rule, and removes all hooks.

`entry_point.py` defines what differs between the two. `backward.py` and `averaging.py` are only
needed if the rule averages gradients or the script weights them.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.base.log import session_logger
from arignote.config.shares import shares_option
from arignote.engine.batch_norm import sum_with, synchronized_class
from arignote.engine.engine import Engine, StopFlag
from arignote.engine.events import EventLog
from arignote.engine.slow_workers import SpeedWatch
from arignote.engine.state_files import weights_sha256
from arignote.recorder.events import EVERY_SECONDS
from arignote.replica.constants import set_aside
from arignote.replica.gradients.weighted import WeightedSum
from arignote.replica.module_replica import ModuleReplica
from arignote.replica.probe import Probe
from arignote.rules.base import Rule, StepInput
from arignote.rules.driver import Driver
from arignote.session import checks, events, no_exchange_warning, optimizer_steps, schedule
from arignote.session.attachment import Attachment, keep_alive_by_module, undo_keep_alive
from arignote.session.averaging import Averaging
from arignote.session.backward import Backward
from arignote.session.batches import Loops
from arignote.session.drift import DriftCheck
from arignote.session.entry_point import Choices, EntryPoint
from arignote.session.optimizer_steps import Step, unwrapped
from arignote.session.process import current_share, process
from arignote.session.record import Record, of_process
from arignote.session.replaced import ReplacedWeights
from arignote.session.weights import LocalWeights

stop_flag = StopFlag()
"""All sessions share one flag, because a signal has only one handler."""


class Session:
    """Manages the distributed training of one module. All ranks must construct it together.

    Args:
        name: the rule's name, as the script has given it.
        out: the directory for the events of the run, if they are recorded.
        loops: the script's loops over sharded loaders, which give the batches their weights.
        kept: the ids of the buffers and frozen parameters that do not take worker 0's values.

    Attributes:
        optimizers: the optimizers whose steps are tracked. The caller may change their order.
        entry_point: callbacks for backward passes and steps, set by the caller.
        backward: None unless gradients are averaged or weighted.
        averaging: None unless this worker's gradients are exchanged.
        weights: None unless the rule exchanges weights.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizers: Sequence[Optimizer],
        rule: Rule,
        name: str,
        choices: Choices,
        out: Path | None = None,
        loops: Loops | None = None,
        kept: Set[int] = frozenset(),
    ) -> None:
        checks.refuse_delay(rule)
        self.module = module
        self.rule = rule
        self.driver = Driver(rule)
        self.name = name
        self.comm = rule.comm
        self.recorder = rule.recorder
        self.loops = loops or Loops()
        self.record = Record()
        self.entry_point = EntryPoint()
        self.replica = ModuleReplica(
            module,
            [unwrapped(optimizer) for optimizer in optimizers],
            allocate=rule.exchange.route.allocate,
            gradients=rule.exchanges_gradients,
            weights=rule.exchanges_weights,
            in_place=self.driver.edits_in_place,
            follows_optimizers=choices.names_optimizers,
        )
        self.replica._kept_at_start = kept
        self.optimizers = self.replica.optimizers
        self.attachment = Attachment(self, self.replica, rule)
        rule.start(self.attachment.replica)
        for warning in rule.warnings:
            self.warn(warning)
        self._start_engine(choices, out)
        self._follow_gradients(choices)
        self._follow_weights()
        # With gradient averaging, `backward.py` already checks for new layers in every pass.
        self._checks_layers = self.averaging is None and self.comm.size > 1
        self.attachment.on_leave.append(partial(_check_at_end, weakref.ref(self)))
        self._synchronize_batch_norm()
        keep_alive_by_module(self)
        self.recorder.start()

    def _start_engine(self, choices: Choices, out: Path | None) -> None:
        parameters = sum(parameter.numel() for parameter in self.replica.trained)
        log = EventLog(
            out,
            self.rule,
            every_seconds=EVERY_SECONDS,
            model=Path(sys.argv[0]).name,
            data="",
            rule=self.name,
            parameters=parameters,
        )
        self.engine = Engine(
            self.rule, log, stop_flag, prints=True, rule_option=choices.advice.rule_option
        )
        self.speed_watch = SpeedWatch(self.comm, self.recorder, parameters, shares_option)
        self.engine.speed_watch = self.speed_watch
        self.events = None
        if out is not None:
            # The events may outlive the module, so they must not refer to it strongly.
            weak = self.attachment.replica
            self.events = events.LoopEvents(out, self.engine, lambda: weak.learning_rate)
        self.attachment.events = self.events

    def _follow_gradients(self, choices: Choices) -> None:
        replica = self.replica
        self.averaging: Averaging | None = None
        self.backward: Backward | None = None
        if replica.flat_gradients is not None and self.comm.size > 1:
            drift = None
            if choices.checks_drift:
                drift = DriftCheck(self.module, replica.optimizers, choices.advice)
            self.averaging = Averaging(replica, self.engine, drift, choices)
        if self.rule.exchanges_gradients or choices.weighs_gradients:
            weighted = WeightedSum(self._reaches_others)
            hooks = self.attachment.hooks
            self.backward = Backward(
                replica, self.averaging, self.loops, weighted, self.comm.size, hooks
            )
            self.backward.on_begin = self.begin_pass
            self.backward.on_late_sync = self._on_late_sync
        if self.rule.exchanges_gradients:
            no_exchange_warning.note_exchange()

    def _follow_weights(self) -> None:
        self.weights: LocalWeights | None = None
        if self.rule.exchanges_weights:
            self.weights = LocalWeights(self.replica, self.rule)
        if self.rule.exchanges_weights and self.comm.size > 1:
            internals.require("GradScaler", "the exchange in optimizer.step()")
            watch = optimizer_steps.watch_scalers()
            self.attachment.on_close.append(lambda _: watch.remove())
        self._followed = [optimizer_steps.listen(one, self) for one in self.replica.optimizers]

    def _synchronize_batch_norm(self) -> None:
        """Make SyncBatchNorm layers use Arignote's communicator instead of `torch.distributed`."""
        layers = self.module.modules()
        self.synced_layers: list[Any] = [one for one in layers if isinstance(one, nn.SyncBatchNorm)]
        for layer in self.synced_layers:
            layer.__class__ = synchronized_class(type(layer))
            layer.comm = self.comm
            layer.share = current_share
        sum_with(self.module, self.rule)

    @property
    def steps(self) -> int:
        """The number of steps that the rule has run, including steps before a resume."""
        return self.rule.steps

    @property
    def replaced(self) -> ReplacedWeights | None:
        """The detector for weights that the script replaces, or None if the rule needs none."""
        return None if self.weights is None else self.weights.replaced

    @property
    def is_updating(self) -> bool:
        """Whether any of the session's optimizers is currently running its update."""
        return any(map(attrgetter("is_running"), self._followed))

    @property
    def is_closed(self) -> bool:
        """Whether the training has ended."""
        return self.attachment.is_closed

    def warn(self, line: str) -> None:
        """Log a warning on rank 0 only, for a condition that all workers detect."""
        if self.comm.rank == 0:
            session_logger.warning(line)

    def checksum(self) -> int:
        """Return a checksum of sampled weights, to detect updates. This synchronizes the device."""
        return Probe(self.replica.trained).checksum()

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Track another optimizer. If it trains the module, the rule now runs in its step.

        Raises:
            UserError: the rule cannot work with it.
        """
        checks.check_optimizers([optimizer], self.rule, self.name)
        if self.weights is not None and self.optimizers and self.replica.is_follower(optimizer):
            self.optimizers.insert(0, optimizer)
        else:
            self.optimizers.append(optimizer)
        self._followed.append(optimizer_steps.listen(optimizer, self))

    def begin_pass(self) -> None:
        """Notify the weight checks and the entry point that a backward pass is starting."""
        if self.weights is not None:
            self.weights.before_backward()
        self.entry_point.on_pass()

    def _on_late_sync(self) -> None:
        self.entry_point.on_late_sync()

    def begin_step(self, step: Step) -> None:
        """Prepare for an optimizer update and fill in `step`. This may run a collective."""
        rule = self.rule
        weights = self.weights
        is_last = step.optimizer is self.optimizers[-1]
        only_follows = not is_last and weights is not None and weights.only_follows(step.optimizer)
        if only_follows or self.entry_point.ignores(step):
            step.only_follows = True
            return
        if self.backward is not None:
            self.backward.refuse_after_failure()
        self.entry_point.before_step(step)
        if self._checks_layers:
            is_due = self.replica.may_miss_more() or schedule.is_due(self.record.rule_steps + 1)
            if is_due and self.replica.missing():
                # If the rule rejects new layers, it raises an error here, so skip the warning at
                # exit.
                self._is_unchecked = False
                rule.gradients_moved(self.replica)
        step.runs_rule = step.optimizer is self.optimizers[-1]
        if not (step.samples or rule.exchanges_gradients):
            # Workers that must keep equal weights let the rule decide whether to drop it.
            step.is_dropped = rule.weights_are_local or not step.runs_rule
        if step.runs_rule:
            self.entry_point.before_rule(step)
            if self.driver.looks_before_update:
                step.weights_first = self.replica.trained
        if self.weights is not None:
            self.weights.before_update(step.optimizer, runs_rule=step.runs_rule)

    def after_update(self, step: Step) -> None:
        """Notify the weight checks and the entry point of a completed optimizer update."""
        if self.weights is not None and not step.only_follows:
            self.weights.after_update(step.optimizer, runs_rule=step.runs_rule)
            self.entry_point.after_update(step)

    def end_step(self, step: Step, update: Callable[[], None]) -> None:
        """Complete the step, calling `update` if it is still pending. This may run a collective."""
        if step.only_follows:
            update()
        elif step.runs_rule:
            self._run_rule(step, update)
        else:
            if not step.is_dropped:
                update()
            self._after_step(step)

    def _run_rule(self, step: Step | None, update: Callable[[], None]) -> None:
        """Run one step of the rule. `step` is None if the script skipped `optimizer.step()`."""
        replica = self.replica
        replica.collect_parameters()
        replica.run_update = update
        looks_first = self.driver.looks_before_update if step is None else step.weights_first
        if self.weights is not None and looks_first:
            replica.run_update = self.weights.from_current_weights(update)
        if self.events is not None:
            self.events.begin()
        of_process.has_exchanged = True  # `Attachment` warns if the run is too short.
        weight = step.samples if step else 1.0
        self.engine.step(replica, StepInput(weight, is_averaged=replica.averaged_in_backward))
        self.record.rule_steps += 1
        self._is_unchecked = True
        self._after_step(step)
        # The engine has counted the step's weight in place of its samples.
        self.recorder.samples += round(step.samples if step else 0) - round(weight)
        if self.events is not None:
            self.events.samples += step.all_samples if step else 0
            self.events.step()
        self.entry_point.after_rule()

    def _after_step(self, step: Step | None) -> None:
        self.loops.is_in_step = False
        if self.backward is not None:
            self.backward.weighted.reset()
        if self.weights is not None:
            self.weights.after_step(ran_rule=step is None or step.runs_rule)
        if self.averaging is not None and self.averaging.drift is not None:
            self.averaging.drift.take(self.replica.trained, self.steps)
        if step is not None:
            self.record.steps += 1
            self.entry_point.after_step(step)

    @property
    def stepping_together(self) -> list[Session]:
        """The sessions, including this one, whose rules run in the same `optimizer.step()`."""
        if not self.optimizers:
            return [self]
        last = self.optimizers[-1]
        sessions = optimizer_steps.listeners_of(last)
        if len(sessions) == 1:
            return [self]
        return [one for one in sessions if one.optimizers[-1] is last]

    @staticmethod
    def step_without_update(sessions: Sequence[Session]) -> None:
        """Run the sessions' rules for a step that this worker skipped, to match the other workers.

        The rules are prepared and nested as in the other workers' `optimizer.step()`, so that their
        collectives run in the same order.
        """
        step = optimizer_steps.no_update
        for session in sessions:
            assert session.weights is not None
            session.weights.before_update(None, runs_rule=True)
            step = partial(session._run_rule, None, step)
        step()

    def _reaches_others(self) -> bool:
        others = (one.backward for one in process().sessions if one is not self)
        return any(backward is not None and backward.is_reached() for backward in others)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Temporarily load the weights for validation and saving. All ranks must call this."""
        if self.is_closed:
            yield
            return
        self.loops.before_collective()
        self.replica.collect_parameters()
        replaced = self.replaced
        with replaced.consensus() if replaced else self.engine.consensus(self.replica):
            yield

    def rule_state(self) -> dict[str, Any]:
        """Return the state that the rule needs to resume. All ranks must call this."""
        if self.events is not None:
            # A resumed run reads its epoch and sample count from this event.
            self.events.step(now=True)
        self.replica.collect_parameters()
        if self.replaced is not None:
            return {"name": self.name, **self.replaced.state()}
        return {"name": self.name, "rule": self.rule.state_dict()}

    def load_rule_state(self, states: Sequence[dict[str, Any]], *, same_workers: bool) -> None:
        """Restore the rule from this worker's saved state, or from all workers' saved states."""
        self.replica.collect_parameters()
        same_rule = states[0]["name"] == self.name
        of_rule = [state["rule"] for state in states]
        self.engine.restore(self.replica, of_rule, same_rule=same_rule, same_workers=same_workers)
        if self.replaced is not None:
            self.replaced.restore(states if same_rule else (), same_workers=same_workers)
        if self.backward is not None:
            # If the link rate changed, the rule has registered new hooks, which must run before
            # ours.
            self.backward.hook_anew()

    def close_with_consensus(self, *, keeps_buffers: bool = False) -> None:
        """Close the session, leaving the final shared weights in the module.

        These are the weights and buffers of `consensus`. All ranks must call this.
        """
        # We advise starting a new session after unfreezing layers, so do not warn in that case.
        self._checks_layers = False
        agreed = []
        buffers = {}
        with self.consensus():
            if self.rule.exchanges_weights:
                agreed = [(tensor, tensor.detach().clone()) for tensor in self.replica.trained]
            if not keeps_buffers:
                buffers = {n: set_aside(b) for n, b in self.replica.named_buffers().items()}
            self._note_weights()
        self.close()
        for tensor, values in agreed:
            tensor.data.copy_(values)
        self.replica.load_buffer_state(buffers)

    def close(self) -> None:
        """Finish the rule and remove all hooks. All ranks must call this."""
        if self.is_closed:
            return
        here = process()
        self._note_weights()
        here.attachments = [other for other in here.attachments if other is not self.attachment]
        while self._followed:
            self._followed.pop().remove(self)
        if self.backward is not None:
            self.backward.close()
        undo_keep_alive(self)
        for layer in self.synced_layers:
            if vars(layer).get("comm") is self.comm:
                layer.__class__ = layer.plain_class
                del layer.comm, layer.share
        self.comm = here.groups.workers
        self.attachment.close(self.comm)
        replica = self.replica
        gradients = replica.flat_gradients
        if gradients is not None:
            for parameter in replica.trained:
                if parameter.grad is not None and gradients.holds(parameter):
                    # A view would keep the flat gradient buffers of all workers in memory.
                    parameter.grad = parameter.grad.clone()
        replica.disable_flat_gradients()
        replica.flat_weights = None
        self.weights = None

    def _note_weights(self) -> None:
        """Hash the final weights now, since the module may be freed before the run summary."""
        recorded = vars(self).get("events")
        if recorded is not None and not recorded.weights_sha256 and self.comm.rank == 0:
            weights = self.module.state_dict().items()
            dense = {k: v for k, v in weights if torch.is_tensor(v) and v.layout == torch.strided}
            for name in [name for name, one in dense.items() if internals.is_wrapper(one)]:
                parts = internals.plain_parts(dense.pop(name))
                dense |= {f"{name}.{number}": part for number, part in enumerate(parts)}
            recorded.weights_sha256 = weights_sha256(dense)

    def check_at_end(self) -> None:
        """Run the periodic checks one last time, to cover the steps since they last ran."""
        if not vars(self).pop("_is_unchecked", False):
            return
        if self.weights is not None:
            self.weights.at_end()
        # `begin_step` has already rejected new parameters that belong to an optimizer.
        known = set(map(id, (*self.replica.trained, *self.replica.optimized())))
        if self._checks_layers and any(id(one) not in known for one in self.replica.missing()):
            # The script may have unfrozen them after its training, so this is no error.
            self.warn(
                f"layers of {type(self.module).__name__} were added or unfrozen after {self.name} "
                "started, and they do not belong to any optimizer that Arignote tracks. If the "
                "script updated them manually, they were not synchronized across workers. In "
                "that case, use the rule bsp."
            )

    @internals.not_compiled
    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # At interpreter exit, `Process.leave` has already done this, and globals may be gone.
        if not _is_finalizing():
            with internals.untraced():
                self._note_weights()
                try:
                    self.check_at_end()
                except UserError as error:
                    # Python ignores errors in `__del__`, so raise it when the rule ends.
                    self.attachment.on_leave.append(partial(_stop, str(error)))


def _stop(message: str) -> None:
    raise UserError(message)


def _check_at_end(session: weakref.ref[Session]) -> None:
    if (found := session()) is not None:
        found.check_at_end()
