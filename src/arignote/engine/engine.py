"""The per-worker training step shared by `arignote train`, `arignote.attach` and DDP scripts.

An entry point computes a gradient and calls `step`. Between two steps it may enter `consensus`, or
take and restore the rule's state. `state.py` stores that state, and `events.py` records the run.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from types import FrameType
from typing import Any

import torch

from arignote.base.accelerator import DeviceClock, is_gpu
from arignote.base.checksums import checksum_of
from arignote.base.log import session_logger
from arignote.base.step_numbers import step_name
from arignote.comm.process_groups import ProcessGroups
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.rule_spec import RuleSpec
from arignote.engine.events import EventLog
from arignote.engine.few_rounds import defaults_need_long_run
from arignote.engine.logical import LogicalWorkers
from arignote.engine.slow_link import LinkWatch, has_met
from arignote.engine.slow_workers import SpeedWatch
from arignote.exchange.buffer_mean import BufferMean
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.base import Replica
from arignote.replica.probe import strided_sample
from arignote.rules import replaced
from arignote.rules.base import Rule, StepInput, StepResult
from arignote.rules.driver import Driver, uses_route


class StopFlag:
    """A flag set by SIGTERM or SIGUSR1. The next step forwards the stop request to all workers."""

    def __init__(self) -> None:
        self.is_set = False
        self._pid = 0

    def install(self) -> None:
        """Install the signal handlers. This must be called from the main thread."""
        self._pid = os.getpid()
        signal.signal(signal.SIGTERM, self._set)
        signal.signal(signal.SIGUSR1, self._set)

    def _set(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGTERM and os.getpid() != self._pid:
            # A forked child has inherited this handler, and `Pool.terminate` waits for its exit.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        self.is_set = True


def recorder_for(device: torch.device) -> Recorder:
    """Return a `Recorder` that times the phases of each training step on `device`."""
    return Recorder(DeviceClock(device) if is_gpu(device) else None)


def open_rule(
    spec: RuleSpec, how: ExchangeSpec, groups: ProcessGroups, device: torch.device, **options: Any
) -> Rule:
    """Create a synchronization rule and its exchange for a model on `device`.

    All ranks must call this.
    """
    comm = groups.workers
    device_types = comm.allgather_object(device.type, "the devices of the models")
    is_mixed = len(set(device_types)) > 1
    if how.is_auto and is_gpu(device) and not uses_route(spec):
        # NCCL would take time and memory to start, and may hang between distant hosts.
        how = ExchangeSpec("asa")
    # A rule that uses no all-reduce route measures the bandwidth itself. With MPI we still measure
    # it here, because MPI only makes progress if it is polled often enough for that rate.
    measures = uses_route(spec) or not comm.uses_gloo
    exchange = open_exchange(how, comm, device, is_mixed=is_mixed, measures_link=measures)
    recorder = recorder_for(device)
    rule: Rule = spec.type(spec.options, comm, exchange, recorder, groups=groups, **options)
    return rule


def _checksum(replica: Replica, part: replaced.Part) -> int:
    return checksum_of([part.of(replica.parameters)])


def _sample(replica: Replica, part: replaced.Part) -> Any:
    values = part.of(replica.parameters)
    # Do not change the stride: sampling other elements could classify a sparse change differently,
    # and so alter the results of a run.
    return (
        strided_sample(values, (len(values) // 4096) | 1)
        .to("cpu", torch.float64, copy=True)
        .numpy()
    )


@dataclass
class Engine:
    """Runs training steps with a synchronization rule, and logs their events and warnings.

    The engine keeps no reference to the replica, because a script may drop its model at any time.
    """

    rule: Rule
    events: EventLog
    stop: StopFlag
    prints: bool = False
    """Whether worker 0 prints messages for the user; otherwise the launcher shows the events."""
    logical: LogicalWorkers | None = None
    rule_option: str = "--rule {}"
    """How the user chooses a rule, with `{}` for its name."""
    speed_watch: SpeedWatch | None = None
    """Detects slow workers. It is None if the run cannot split batches unevenly (`--shares`)."""
    all_stop: bool = False
    """Whether a stop request has reached all workers."""

    def __post_init__(self) -> None:
        self._stops_alone = self.rule.options.asynchronous or self.rule.comm.size == 1
        self._link_watch = LinkWatch() if self.rule.comm.host_count > 1 else None

    @property
    def stopping(self) -> bool:
        """Whether this worker should stop now. Asynchronous workers stop independently."""
        return self.all_stop or (self._stops_alone and self.stop.is_set)

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Run one step of the synchronization rule on the replica's gradients, and record it."""
        rule = self.rule
        if step_input.stop != self.stop.is_set:
            step_input = replace(step_input, stop=self.stop.is_set)
        result = rule.step(replica, step_input)
        if self.logical is not None:
            before = self.logical.counts
            result = replace(result, loss=self.logical.end_step())
            counts = self.logical.counts
            if counts != before:
                self.events.event("balance", step=rule.steps, logical_workers=counts)
        self.all_stop = self.all_stop or result.stop
        self._announce()
        if self.prints and rule.steps == 1 and rule.comm.size > 1:
            # A script's run length is unknown. `arignote train` has a more exact check.
            self._warn(defaults_need_long_run(rule.options))
        if self._may_meet and has_met(rule, step_input):
            self._watch_link(replica)
        watch = None if self._stops_alone else self.speed_watch
        if watch is not None and (line := watch.after_step(step_input.samples)):
            self._warn(line)
        rule.recorder.steps += 1
        rule.recorder.samples += round(step_input.samples)
        return result

    def average(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Average the gradients across workers, separately from the optimizer step.

        The following `step` call must set `is_averaged` in its input.
        """
        rule = self.rule
        result = rule.average_gradients(replica, replace(step_input, stop=self.stop.is_set))
        # With a two-level rule, only this host's workers have synchronized; `step` includes all.
        includes_all = rule.gradient_comm is rule.comm
        if includes_all and result.stop:
            self.all_stop = True
        self._announce()
        if includes_all:
            self._watch_link(replica)
        return result

    @cached_property
    def _may_meet(self) -> bool:
        """Whether to monitor the network after steps. Only valid once the rule has started."""
        return self._link_watch is not None and Driver(self.rule).has_rounds_of_all

    @cached_property
    def buffer_mean(self) -> BufferMean:
        """The helper that averages module buffers across the same workers as the gradients."""
        rule = self.rule
        if rule.gradient_comm is rule.comm:
            return BufferMean(rule.comm, rule.exchange.sum_on_device_)
        # With two levels, the exchange would sum over all workers, and not only over this host's.
        return BufferMean(rule.gradient_comm, None)

    def average_buffers(
        self, buffers: dict[str, torch.Tensor], weight: float | None, *, agreed: bool
    ) -> None:
        """Average `buffers` across workers in place. See `BufferMean.average`."""
        what = f"the buffers of {step_name(self.rule.steps + 1)}"
        self.buffer_mean.average(buffers, what, weight=weight, agreed=agreed)
        self.rule.recorder.end("comm")

    def _announce(self) -> None:
        """Log a one-time message about the network traffic after the first exchange."""
        announcement = self.rule.exchange.announce()
        if announcement:
            self.events.event("traffic", **announcement)
            if self.prints and self.rule.comm.rank == 0:
                session_logger.warning(announcement["message"])

    def _watch_link(self, replica: Replica) -> None:
        """Warn once if the network is the bottleneck. All ranks must call this."""
        if self._link_watch is None:
            return
        self._warn(self._link_watch.after_exchange(self.rule, self.rule_option))

    def _warn(self, line: str) -> None:
        """Log a non-empty warning on rank 0, and write it to the event log if there is one."""
        if line and self.rule.comm.rank == 0:
            session_logger.warning(line)
            self.events.event("warning", message=line)

    def consensus(self, replica: Replica) -> AbstractContextManager[None]:
        """Temporarily load the workers' consensus model, for validation or checkpointing.

        All ranks must call this.
        """
        if self.logical is not None:
            return self.logical.consensus()
        return self.rule.consensus(replica)

    @contextmanager
    def following(self, replica: Replica) -> Iterator[None]:
        """Context manager that makes the rule adopt any weights modified inside the block.

        All ranks must call this.
        """
        rule = self.rule
        if not (rule.exchanges_weights and Driver(rule).follows_script):
            yield
            return
        replica.collect_parameters()
        before = {part: _checksum(replica, part) for part in replaced.parts_of(replica)}
        samples = {part: _sample(replica, part) for part in before}
        yield
        replica.collect_parameters()
        changed = [part for part in before if _checksum(replica, part) != before[part]]
        # As in user scripts, weight clipping counts as part of the step, not as a replacement.
        changed = [p for p in changed if not replaced.is_clipping(samples[p], _sample(replica, p))]
        Driver(rule).agree(replica, replaced.read(replica.parameters, changed))

    def restore(
        self,
        replica: Replica,
        states: Sequence[dict[str, Any]],
        *,
        same_rule: bool,
        same_workers: bool,
    ) -> None:
        """Restore the synchronization rule's state after the replica has loaded its weights.

        All ranks must call this.

        Args:
            states: what `Rule.state_dict` returned on this worker, or on all workers that saved if
                their number has changed.
        """
        rule = self.rule
        exchange = rule.exchange
        stored_mbit = int(states[0].get("link_mbit", 0))
        # Sending other layers as sufficient factors would change the last bits of the result. With
        # a different number of workers, those bits change anyway, so the stored choice need not be
        # kept.
        by_class = same_workers and bool(states[0].get("factors_by_class", True))
        has_other_layers = by_class != exchange.factors_by_class
        exchange.factors_by_class = by_class
        has_other_link = exchange.resume_link(stored_mbit, same_workers=same_workers and same_rule)
        if has_other_link or has_other_layers:
            rule.link_changed(replica)
        if same_rule and same_workers:
            rule.load_state_dict(states[0])
            return
        rule.adopt(replica)
        if same_rule:
            rule.merge_state_dicts(states)
        else:
            Driver(rule).continue_at(int(states[0]["steps"]))
