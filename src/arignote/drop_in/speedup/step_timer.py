"""Time a sample of the steps on each worker, so that worker 0 can estimate the speedup.

Each worker times *windows* of a few steps at growing intervals, and sends worker 0 a report on
each, without blocking. On a GPU, times are measured with events and read later. The windows start
again in each *stage*, which is the tuning of a rule or the training with its choice.

Worker 0 prints a summary when the script ends. It prints the estimate (`estimate.py`) earlier only
if one machine would be as fast, so that the user can stop the run.

A step lasts from one optimizer step to the next, so it includes gradient accumulation.
"""

from __future__ import annotations

import inspect
import math
import os
import threading
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache, partial
from statistics import fmean, median, median_low
from traceback import walk_stack
from typing import Any, Literal, NamedTuple, TypeVar

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.base import accelerator, env_vars, internals, wording
from arignote.base.file_traffic import FileTraffic
from arignote.base.internals.accelerate import on_repeated_scheduler_steps
from arignote.base.internals.ddp import ISEND, Collective, patch_of_waits
from arignote.base.internals.loaders import patches_of_batches
from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic
from arignote.comm.waiting import say
from arignote.drop_in.qsgd.step import Timing
from arignote.drop_in.shares.samplers import global_batches
from arignote.drop_in.speedup import estimate, pauses, traffic
from arignote.drop_in.speedup.batch_size import BatchCounter
from arignote.drop_in.speedup.estimate import Remedies, StepReport
from arignote.drop_in.speedup.progress import progress
from arignote.drop_in.tracking import collectives
from arignote.recorder.events import OUT_VARIABLE
from arignote.recorder.phases import Clock, HostClock
from arignote.session import changed_batches
from arignote.session.process import process

T = TypeVar("T")
Kind = Literal["exchange", "script"]
_WINDOW = 8
_LONGEST_PAUSE = 256
"""The maximum number of steps between two timing windows."""
_LEAST_SECONDS = 3.0
"""Do not print an early estimate until training has run for this long."""
_UNUSUAL = 2.5
"""A step that takes this many times the median has probably had an evaluation or a checkpoint."""
_NO_STEPS = StepReport(step=-1.0)
"""The report for a window in which file transfers saturated the network during every step."""


@dataclass
class Source:
    """Information about the active synchronization rule that the step timer needs."""

    device: torch.device
    remedies: Remedies
    link_seconds: Callable[[float], float]
    """Takes the mean exchange time of the steps since its last call, and returns the part of that
    time that was spent waiting for the network."""
    is_training: Callable[[], bool] = lambda: True
    unsettled_steps: int = 0
    """The number of steps in which the rule is still tuning itself."""
    passes_per_step: Callable[[], int | None] = lambda: 1
    """Returns how many backward passes of a step wait for the network, or None if it is unknown."""
    is_tuning: bool = False
    """Whether the rule is tuning itself until the next `Meter.begin`."""
    may_change: Callable[[], bool] = bool
    """Returns whether the rule is about to revise its choice, which would outdate an estimate."""
    rule: Callable[[], str] = lambda: "trickle"
    sent_bytes: Callable[[], float] = float
    """Returns the bytes that the rule has sent from this host so far."""
    has_all_workers: bool = True
    """Whether all workers train the model. If not, its steps are counted but not timed, because
    they say nothing about the speed of the other workers."""


class _Stage(NamedTuple):
    """What worker 0 knows about the steps since a call of `Meter.begin`."""

    source: Source
    steps: int
    reports: list[StepReport]
    """Each worker's mean step; empty if no step was timed."""
    sent_bytes: dict[str, float]
    """The bytes that a host has sent per step, by sender. The rule's key is the empty string."""


@dataclass
class _Step:
    begun: Any
    ended: Any = None
    spans: list[tuple[Kind, Any, Any]] = field(default_factory=list)
    explained: list[float] = field(default_factory=list)
    """Under qsgd, the longest wait that the link can cause in each backward pass."""
    samples: int = 0
    is_disturbed: bool = False
    """Whether file transfers saturated the network during this step."""


@internals.not_compiled
class Meter:
    """Times this process's training steps for the speedup estimate, across models and rules.

    Attributes:
        is_timing: whether the current step is being timed. Other steps have almost no overhead.
        on_window: called on worker 0 with each worker's report for a window, and each worker's
            host.
        batch_counter: finds the global batch size, without waiting for the rule's choice.
    """

    def __init__(self, workers: Communicator) -> None:
        self._workers = workers
        self.on_window: Callable[[list[StepReport], list[str]], None] | None = None
        self._notes = Notes(workers, Topic.GAIN)
        self.batch_counter = BatchCounter(self._notes, workers.rank, workers.size)
        self._source: Source | None = None
        self._stage = 0
        """The number of `begin` calls, used to discard late reports from an earlier stage."""
        self._arrived: dict[tuple[int, int], dict[int, StepReport]] = defaultdict(dict)
        """Worker 0's incomplete sets of reports, by their stage and the end of their window."""
        self._entered: Any = None
        self._clock: Clock = HostClock()
        self._traffic = FileTraffic()
        self._is_on_gpu = False
        self._is_recorded = OUT_VARIABLE in os.environ
        self._batch = 0
        self._times_waits = False
        self._has_spoken = self._is_tuning = False
        self._earlier_bytes: Counter[str] = Counter()
        self._latest_bytes: Counter[str] = Counter()
        """The bytes sent by the end of the stage's first step, and by the end of its latest step.

        FSDP and DeepSpeed begin a stage in the middle of a step, so its first step is left out,
        unless it is the only step. What the script sends after its last step never counts.
        """
        self._callers: list[str] = []
        self._repeats_schedule = False
        self._stages: list[_Stage] = []
        self._first_step = self._last_step = 0.0
        """The times at which the first and the latest step ended."""
        self._earlier_pauses = pauses.total_seconds
        self._unusual_waits = 0.0
        """The extra exchange time of unusual steps, as for a bandwidth test or a compilation."""
        self._reset()

    def _reset(self) -> None:
        self.is_timing = False
        self._owner: Callable[[], object] = lambda: None
        self._count = -1
        self._next_window = 0
        self._steps: list[_Step] = []
        self._windows: list[tuple[int, list[_Step]]] = []
        """Finished windows whose GPU events may be pending, each with its last step number."""
        self._totals: list[StepReport] = []
        self._covered = 0
        """The number of steps that `_totals` represents."""

    def begin(self, source: Source) -> None:
        """Restart the measurements with a new `source`. All ranks of its model must call this."""
        if self._stage and not source.has_all_workers:
            return
        self._end_stage()
        self._reset()
        if source.has_all_workers:
            self.batch_counter.start()
            self._stage += 1
        else:
            self._next_window = -1
        previous, self._source = self._source, source
        if previous is None or previous.sent_bytes != source.sent_bytes:
            self._latest_bytes = _sent_bytes(source)
        if previous is None and not self._stages:
            self._latest_bytes[""] = 0  # The rule may have sent the first gradients already.
        self._is_tuning = source.is_tuning or source.unsettled_steps > 0
        self._is_on_gpu = accelerator.is_gpu(source.device)
        self._clock = accelerator.DeviceClock(source.device) if self._is_on_gpu else HostClock()

    def _end_stage(self) -> None:
        source = self._source
        if source is None or self._workers.rank or self._count < 0:
            return
        self._receive()
        reports = self._totals or self._reports_like_own(source)
        self._stages.append(self._current_stage(source, reports))

    def _current_stage(self, source: Source, reports: list[StepReport]) -> _Stage:
        sent = self._latest_bytes - self._earlier_bytes
        per_step = {sender: size / max(self._count, 1) for sender, size in sent.items()}
        return _Stage(source, self._count + 1, reports, per_step)

    def _reports_like_own(self, source: Source) -> list[StepReport]:
        """Return reports for a stage that ended before the other workers had reported."""
        sent = [reports[0] for reports in self._arrived.values() if 0 in reports]
        steps = [step for _, window in self._windows for step in window] + self._steps[:-1]
        if self._is_capturing():
            steps = []  # Querying an event would invalidate the capture.
        # A GPU may still be working on the last steps.
        ended = [one for one in steps if self._clock.seconds(one.begun, one.ended, wait=False)]
        own = sent[-1] if sent else self._report(ended, source)
        if own is None or own == _NO_STEPS:
            return []
        others = self._workers.size - 1
        weight = (own.batch - own.weight) / others if own.batch > own.weight else own.weight
        return [own, *[own._replace(weight=weight)] * others]

    def enter(self) -> bool:
        """Start timing communication overhead; return whether `leave` must be called."""
        if not self.is_timing or self._entered is not None or self._ends_for_graph():
            return False
        self._entered = self._clock.now()
        return True

    def leave(self, kind: Kind) -> None:
        """Stop the timer that `enter` started, and record the interval under `kind`."""
        entered, self._entered = self._entered, None
        if self.is_timing and entered is not None:
            self._steps[-1].spans.append((kind, entered, self._clock.now()))

    def timed(self, kind: Kind, run: Callable[[], T]) -> T:
        """Call `run()` and record its duration as communication overhead."""
        # Other threads run concurrently with the step, so their time is not overhead.
        is_main = threading.current_thread() is threading.main_thread()
        if not ((is_main or internals.is_in_backward()) and self.enter()):
            return run()
        try:
            return run()
        finally:
            self.leave(kind)

    def timed_collective(self, collective: Collective, run: Callable[[], T]) -> T:
        """Call `run()`, one of the script's collectives, and record its duration as overhead."""
        has_work = collective.name == ISEND or not (collective.blocks or collective.is_functional)
        if has_work and not self._times_waits:
            # Arignote's threads wait often, so patch the waits only if the script needs it.
            self._times_waits = True
            patch_of_waits(partial(self.timed, "script")).hold()
        return self.timed("script", partial(traffic.counted, collective, run))

    def note_pass(self, timing: Timing | None) -> None:
        """Record the longest wait that the network can account for in a qsgd backward pass."""
        if self._steps and timing:
            self._steps[-1].explained.append(timing.explained)

    def note_batch(self, batch_sampler: Any) -> None:
        """Count the samples of a training batch, if the global batch size can be determined."""
        source, steps = self._source, self._steps
        # A thread of the script may read the loader while `after_step` ends a window.
        is_timed = self.is_timing and steps
        if not ((is_timed or self.batch_counter.is_pending) and torch.is_grad_enabled()):
            return
        batches = global_batches(batch_sampler, self._workers.size)
        if batches is None or (source is not None and not source.is_training()):
            return
        self.batch_counter.note_batch(batches.size)
        if is_timed:
            self._batch = batches.size
            steps[-1].samples += batches.size

    def note_repeated_schedule(self) -> None:
        """Warn once in a multi-node run that Accelerate steps the scheduler once per worker."""
        workers = self._workers
        if not (self._repeats_schedule or workers.rank) and workers.host_count > 1:
            say(wording.scheduler_repeats(workers.size))
        self._repeats_schedule = True

    def after_step(self, owner: object, *_: object) -> None:
        """Advance the timing after an optimizer step. Only the first optimizer is counted."""
        if torch.compiler.is_compiling():
            return
        if self.batch_counter.is_pending:
            self.batch_counter.after_step(owner)
            self._say_batch_size(is_last_chance=False)
        if self._source is None:
            return
        if self._count + 1 == self._source.unsettled_steps > 0 and self._owner() is owner:
            self.begin(replace(self._source, unsettled_steps=0))
        if (first := self._owner()) is None:
            self._owner = weakref.ref(owner)
            frames = walk_stack(inspect.currentframe())
            self._callers = [str(frame.f_globals.get("__name__")) for frame, _ in frames]
        elif first is not owner:
            return
        self._count += 1
        if self._workers.rank == 0:
            if self._count <= 1:
                self._earlier_bytes = self._latest_bytes
            self._latest_bytes = _sent_bytes(self._source)
        self._last_step = time.perf_counter()
        self._first_step = self._first_step or self._last_step
        if self._traffic.has_disturbed() and self._steps:
            self._steps[-1].is_disturbed = True
        is_due = self.is_timing or self._count == self._next_window
        if not (is_due or self._windows or self._arrived):
            return
        if self._is_on_gpu and self._ends_for_graph():
            return
        if is_due:
            self._next_step(self._source)
        if self._windows:
            self._send_reports(self._source)
        self.speak()

    def speak(self) -> None:
        """Warn once, without blocking, if the reports show that one machine would be as fast."""
        if not self._arrived or self._source is None:
            return
        self._receive()
        totals = self._totals
        if self._has_spoken or self._is_tuning or self._source.may_change() or not totals:
            return
        gain = estimate.gain_of(totals, self._hosts())
        if gain < wording.WORTHWHILE and self._covered * totals[0].step >= _LEAST_SECONDS:
            self._has_spoken = True
            say(self._verdict(self._current_stage(self._source, totals), gain))

    def at_end(self) -> None:
        """Print the summary, and any other message that is still due when the script ends."""
        self._say_batch_size(is_last_chance=True)
        self._end_stage()
        self._source = None
        if not self._stages or self._workers.host_count == 1:
            return
        last = self._stages[-1]
        timed = [stage for stage in self._stages if stage.reports]
        # A stage of one step has no timing, but the stage before it may have had the same rule.
        recent = [one for one in timed[-1:] if one.source.rule() == last.source.rule()]
        waiting = fmean(one.waiting_share for one in recent[0].reports) if recent else None
        facts = last.source.rule(), sum(last.sent_bytes.values()), _largest_sender(last), waiting
        say(wording.summary(*facts, is_subgroup=not last.source.has_all_workers))
        if timed:
            say(self._verdict_on_loop(timed))

    def _verdict_on_loop(self, stages: list[_Stage]) -> str:
        parts, hosts = [(stage.steps, stage.reports) for stage in stages], self._hosts()
        paused = pauses.total_seconds - self._earlier_pauses + self._unusual_waits
        gain, of_steps = estimate.gain_of_loop(parts, hosts, self._loop_seconds(), paused)
        final = estimate.gain_of(stages[-1].reports, hosts)
        if gain < wording.WORTHWHILE <= final:
            cause = wording.final_steps_gain(final, is_tuning=of_steps < wording.WORTHWHILE)
            return wording.gain(len(set(hosts)), gain, cause)
        return self._verdict(stages[-1], gain)

    def _loop_seconds(self) -> float:
        return self._last_step - self._first_step

    def _verdict(self, stage: _Stage, gain: float) -> str:
        source, sender = stage.source, _largest_sender(stage)
        facts = source.remedies, self._callers, source.passes_per_step() or 1
        return estimate.verdict(stage.reports, self._hosts(), *facts, gain=gain, sender=sender)

    def _say_batch_size(self, *, is_last_chance: bool) -> None:
        if self._workers.rank == 0 and self.batch_counter.is_pending:
            self._receive()
            if line := self.batch_counter.take_message(
                self._hosts(), is_last_chance=is_last_chance
            ):
                say(line)

    def _hosts(self) -> list[str]:
        """Return each worker's host name, as the user specified it."""
        peers = self._workers.peers
        names = {peer.host: env_vars.host_of(peer.rank, peer.host) for peer in reversed(peers)}
        return [names[peer.host] for peer in peers]

    def _is_capturing(self) -> bool:
        source = self._source
        return self._is_on_gpu and source is not None and accelerator.is_capturing(source.device)

    def _ends_for_graph(self) -> bool:
        """Stop timing during CUDA graph capture, and return whether timing has stopped."""
        if self._is_capturing():
            self._end_stage()
            self._source = None
            self.is_timing = False
        return self._source is None

    def _next_step(self, source: Source) -> None:
        now = self._clock.now()
        self._entered = None
        if self._steps:
            self._steps[-1].ended = now
        if len(self._steps) == _WINDOW:
            self._windows.append((self._count, self._steps))
            self._steps = []
            pause = min(self._count - _WINDOW, _LONGEST_PAUSE) if self._count > _WINDOW else 0
            self._next_window = self._count + pause
        elif self._count == 0:
            source.link_seconds(0.0)
        self.is_timing = bool(self._steps) or self._count == self._next_window
        if self.is_timing:
            self._steps.append(_Step(now))

    def _send_reports(self, source: Source) -> None:
        while self._windows and (report := self._report(self._windows[0][1], source)):
            key = self._stage, self._windows.pop(0)[0]
            if self._workers.rank == 0:
                self._arrived[key][0] = report
            else:
                self._notes.send([0], [key, report])

    def _report(self, steps: list[_Step], source: Source) -> StepReport | None:
        """Return the mean timings of `steps` without outliers, or None if the GPU is not done."""
        if not (steps := [step for step in steps if not step.is_disturbed]):
            source.link_seconds(0.0)
            return _NO_STEPS
        rows = []
        for step in reversed(steps):
            row = {"step": 0.0, "exchange": 0.0, "script": 0.0}
            for name, since, until in (("step", step.begun, step.ended), *step.spans):
                if (seconds := self._clock.seconds(since, until, wait=False)) is None:
                    return None
                row[name] += seconds
            rows.append(row)
        longest = _UNUSUAL * median([row["step"] for row in rows])
        usual = [row.values() for row in rows if row["step"] <= longest]
        whole, exchange, script = map(fmean, zip(*usual, strict=True))
        unusual = (row["exchange"] for row in rows if row["step"] > longest)
        self._unusual_waits += sum(max(seconds - exchange, 0.0) for seconds in unusual)
        explained = median_low([sum(step.explained or [math.inf]) for step in steps])
        link = min(source.link_seconds(exchange), exchange, explained)
        changed = changed_batches.current
        # Without shares, a script may still give each worker a batch size of its own.
        weight = changed.own_samples if changed and changed.own_samples else self._batch or 1
        samples = median_low([step.samples for step in steps])
        shows_memory = self._is_on_gpu and self._is_recorded
        memory = accelerator.peak_and_capacity(source.device) if shows_memory else (0, 0)
        sizes = weight, samples and self._batch, samples
        return StepReport(whole, exchange, link, script, *sizes, *memory)

    def _receive(self) -> None:
        for rank, note in self._notes.arrived("a worker's step times"):
            if isinstance(note.value, int):
                self.batch_counter.note_count(rank, note.value)
                continue
            (stage, end), report = note.value
            self._arrived[stage, end][rank] = StepReport(*report)
        for key in sorted(self._arrived):
            stage, end = key
            if stage < self._stage:
                del self._arrived[key]
            elif stage == self._stage and len(self._arrived[key]) == self._workers.size:
                self._add([report for _, report in sorted(self._arrived.pop(key).items())], end)

    def _add(self, reports: list[StepReport], end: int) -> None:
        """Merge one timing window into the running means, weighted by the steps it represents."""
        if _NO_STEPS in reports:
            return
        if self.on_window is not None and not self._is_tuning:
            self.on_window(reports, self._hosts())
        if not self._totals or [report.weight for report in reports] != [
            t.weight for t in self._totals
        ]:
            self._totals = reports
        else:
            part = 1 - self._covered / end
            self._totals = [_mixed(*pair, part) for pair in zip(self._totals, reports, strict=True)]
        self._covered = end


def _sent_bytes(source: Source) -> Counter[str]:
    sizes = {"": source.sent_bytes(), **traffic.by_sender}
    return Counter({sender: round(size) for sender, size in sizes.items()})


def _largest_sender(stage: _Stage) -> str:
    """Return the script's collective that has sent more than all others and the rule, if any."""
    return max(stage.sent_bytes, key=stage.sent_bytes.__getitem__, default="")


def _mixed(old: StepReport, new: StepReport, part: float) -> StepReport:
    times = ("step", "exchange", "link", "script")
    return new._replace(
        **{name: (1 - part) * getattr(old, name) + part * getattr(new, name) for name in times}
    )


@cache
def meter() -> Meter:
    """Return the process's `Meter`. The first call must be made outside of an optimizer step."""
    created = Meter(process().groups.workers)
    if (recorder := progress()) is not None:
        created.on_window = recorder.note_window
    register_optimizer_step_post_hook(created.after_step)
    for patch in patches_of_batches(lambda sampler, _: created.note_batch(sampler)):
        patch.hold()
    on_repeated_scheduler_steps(created.note_repeated_schedule)
    traffic.install([peer.host for peer in process().groups.workers.peers])
    collectives.timed = created.timed_collective
    process().last_words.append(created.at_end)
    return created
