"""Implement `arignote chaos`, which compares a run with injected faults to a fault-free run."""

from __future__ import annotations

import math
import random
import sys
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from arignote.base.errors import ArignoteError, UserError, failed
from arignote.config.rule_spec import RuleSpec
from arignote.engine.faults import (
    KINDS,
    MOMENTS,
    POINTS,
    RESIZES,
    RUN,
    SCRIPT_KINDS,
    SCRIPT_POINTS,
    TWO,
    VARIABLE,
    Fault,
    happened,
    write_plan,
)
from arignote.recorder.events import read_events
from arignote.recorder.summary import Summary
from arignote.tools.series import one_fork_server, train

_HANG_SECONDS = 10
"""The `train.timeout_seconds` after which a hung worker is replaced."""


def chaos(
    arguments: Sequence[str], *, faults: int, seed: int, runs: int, kinds: Sequence[str]
) -> bool:
    """Train with and without injected faults, and return whether the results match.

    Each step and sample must be counted once, and the final weights must match the fault-free run.
    Weights are not compared for asynchronous rules, which are not deterministic.

    Args:
        runs: the number of runs with faults, with consecutive seeds that start at `seed`.
        kinds: the kinds of faults to inject. If it is empty, the default kinds are used.

    Raises:
        UserError: the arguments are invalid.
        ArignoteError: the fault-free run failed, or no fault happened.
    """
    total = _Total()
    is_script = has_script(arguments)
    if is_script:
        arguments = ["--restarts", str(2 * faults), *arguments[arguments[0] == "run" :]]
    else:
        arguments = [
            *arguments,
            *("--set", "recorder.every_seconds=1e-9"),
            *("--set", f"train.timeout_seconds={_HANG_SECONDS}"),
        ]
    if is_script and (unfit := sorted(set(kinds) - set(SCRIPT_KINDS))):
        raise UserError(
            f"--kind {unfit[0]} is not supported for scripts. Choose from "
            f"{', '.join(SCRIPT_KINDS)}."
        )
    if RESIZES.keys() & set(kinds) and not any("logical" in word for word in arguments):
        raise UserError(
            "the fault kinds 'leave' and 'join' change the number of workers, which would change "
            "the final weights. Add --logical-workers K to make the result independent of the "
            "number of workers."
        )
    kinds = kinds or (SCRIPT_KINDS if is_script else KINDS)
    points = SCRIPT_POINTS if is_script else POINTS
    with (
        tempfile.TemporaryDirectory(prefix="arignote-chaos-") as name,
        one_fork_server() as shared,
    ):

        def run(folder: Path, plan: list[Fault]) -> Summary:
            folder.mkdir()
            write_plan(folder, plan)
            variables = shared | {VARIABLE: str(folder)}
            return train(arguments, folder / RUN, variables, is_script=is_script)

        reference = run(Path(name, "reference"), [])
        events = read_events(Path(name, "reference", RUN))
        samples = [] if is_script else counted(events)[1]
        # The measured bandwidth affects how sums are rounded, so reuse the first measurement.
        if mbit := next((event["link_mbit"] for event in events if "link_mbit" in event), 0):
            arguments = ["--set", f"launch.link_mbit={mbit}", *arguments]
        asynchronous = RuleSpec(reference.rule).options.asynchronous
        for number in range(seed, seed + runs):
            folder = Path(name, str(number))
            plan = make_plan(reference, faults=faults, seed=number, kinds=kinds, points=points)
            if runs > 1:
                sys.stdout.write(f"seed {number}\n")
            try:
                disturbed = run(folder, plan)
            except ArignoteError as error:
                sys.stdout.write(f"the run failed: {error}\n")
                continue
            finally:
                times, events = happened(folder), read_events(folder / RUN)
                total.faults += len(times)
                total.pauses += _show(plan, times, events)
            total.finished += 1
            sizes = [event["workers"] for event in events if event["event"] == "begin"]
            total.resizes += sum(before != after for before, after in pairwise(sizes))
            # Skip this check for scripts, which record at most one step per second.
            wrong = "" if is_script else miscount(events, disturbed.worker_steps[0], samples)
            if wrong:
                sys.stdout.write(f"the run failed: {wrong}\n")
            total.equal += _compare(reference, disturbed, asynchronous) and not wrong
            if asynchronous and "accuracy" in reference.metrics:
                change = disturbed.metrics["accuracy"] - reference.metrics["accuracy"]
                total.accuracy_changes.append(100 * change)
            sys.stdout.flush()
    sys.stdout.write(f"{total.finished} of {runs} runs finished, {total}\n")
    if not total.faults:
        raise failed(
            "the run finished before any fault was injected. Use a longer run, or try a "
            "different --seed."
        )
    return total.equal == runs


def has_script(arguments: Sequence[str]) -> bool:
    """Return whether any command-line argument is the path of an existing Python script."""
    return any(word.endswith(".py") and Path(word).is_file() for word in arguments)


@dataclass
class _Total:
    """The aggregated results of all runs with injected faults."""

    finished: int = 0
    equal: int = 0
    """The number of runs that matched the fault-free run."""
    faults: int = 0
    resizes: int = 0
    pauses: list[float] = field(default_factory=list)
    """Seconds from a fault to the next step."""
    accuracy_changes: list[float] = field(default_factory=list)
    """Validation accuracy relative to the fault-free run, in percentage points."""

    def __str__(self) -> str:
        text = f"{self.equal} matched the fault-free run; faults: {self.faults}, "
        text += f"restarts: {len(self.pauses)}"
        if self.pauses:
            text += f" (median {median(self.pauses):.1f} s, worst {max(self.pauses):.1f} s)"
        if self.resizes:
            text += f"; the number of workers changed {self.resizes} times"
        if changes := self.accuracy_changes:
            text += f"; accuracy: {min(changes):+.1f} to {max(changes):+.1f} points"
        return text


def make_plan(
    reference: Summary,
    *,
    faults: int,
    seed: int,
    kinds: Sequence[str],
    points: Iterable[str] = POINTS,
) -> list[Fault]:
    """Return a seeded random list of faults to inject into a run like `reference`."""
    rng = random.Random(seed)
    plan: list[Fault] = []
    for _ in range(faults):
        kind, rank = rng.choice(kinds), rng.randrange(reference.workers)
        # An exception during a restart ends the run, and one inside a call would be raised in
        # another thread, so avoid both.
        point = rng.choice([p for p in points if p != "restart" or kind != "error"])
        moment = rng.choice([m for m in MOMENTS if m != "inside" or kind != "error"])
        # Leave out the last fifth of the run, so that the injection point is reached again. Only
        # the first in-memory copy is certain to be made.
        last = {"restart": 0, "copy": 1}.get(point, max(1, reference.steps * 4 // 5))
        step, ranks = rng.randint(min(1, last), last), [rank]
        if kind == TWO:
            kind, ranks = "kill", [rank, (rank + 1) % reference.workers]
        plan += [Fault(len(plan) + i, r, step, point, moment, kind) for i, r in enumerate(ranks)]
    return plan


def counted(events: Sequence[dict[str, Any]]) -> tuple[list[int], list[int]]:
    """Return worker 0's step numbers and the total samples per epoch from an event log.

    When a run resumes from an earlier state, the events after that state no longer count, because
    those steps are repeated.
    """
    steps: list[dict[str, Any]] = []
    epochs: list[dict[str, Any]] = []
    for event in events:
        if event["event"] == "begin":
            steps = [step for step in steps if step["step"] <= event["steps"]]
            epochs = [epoch for epoch in epochs if epoch["epoch"] <= event["epoch"]]
        elif event["event"] == "step":
            steps.append(event)
        elif event["event"] == "epoch":
            epochs.append(event)
    return [step["own_steps"] for step in steps], [epoch["samples"] for epoch in epochs]


def miscount(events: Sequence[dict[str, Any]], steps: int, samples: Sequence[int]) -> str:
    """Return an error message if a step or sample was not counted exactly once, or else "".

    Args:
        steps: the number of worker 0's steps, from the summary.
        samples: the total number of samples in each epoch of the fault-free run.
    """
    own_steps, own_samples = counted(events)
    if own_steps != list(range(1, steps + 1)):
        different, found = len(set(own_steps)), len(own_steps)
        return (
            f"worker 0 took {steps} steps, but its event log has {found} step records for "
            f"{different} distinct steps"
        )
    if own_samples != samples:
        return f"the samples per epoch were {own_samples}, but the fault-free run had {samples}"
    return ""


def _show(
    plan: Sequence[Fault], times: dict[int, float], events: Sequence[dict[str, Any]]
) -> list[float]:
    """Print a timeline of faults and restarts, and return the recovery times in seconds."""
    first = min(times.values(), default=0.0)  # for a run that failed before it began
    begun = next((event["time"] for event in events if event["event"] == "begin"), first)
    lines = [(times[fault.id], str(fault)) for fault in plan if fault.id in times]
    since, workers, pauses = 0.0, 0, []
    for event in events:
        if event["event"] in ("restart", "resize"):
            before = [time for time in times.values() if time < event["time"]]
            # If no fault precedes this event, a worker has exited for another reason.
            since = max(before, default=event["time"])
            lines.append((event["time"], f"  {event.get('reason') or 'resized'}"))
        elif event["event"] == "begin":
            if workers and event["workers"] != workers:
                lines.append((event["time"], f"  {workers} -> {event['workers']} workers"))
            workers = event["workers"]
        elif event["event"] == "step" and since:
            pauses.append(event["time"] - since)
            text = f"  step {event['step']}, {pauses[-1]:.1f} s after the fault"
            lines.append((event["time"], text))
            since = 0.0
    for time, text in sorted(lines):
        sys.stdout.write(f"{time - begun:7.2f} s  {text}\n")
    for fault in plan:
        if fault.id not in times:
            sys.stdout.write(f"fault not triggered: {fault}\n")
    return pauses


def _compare(reference: Summary, disturbed: Summary, asynchronous: bool) -> bool:
    """Print the differences between two runs, and return whether the runs match.

    Asynchronous rules are not deterministic, so only their sample counts must match.
    """
    sys.stdout.write(f"samples {disturbed.samples:,}, fault-free {reference.samples:,}\n")
    for name, value in reference.metrics.items():
        sys.stdout.write(
            f"{name} {disturbed.metrics.get(name, math.nan):.4f}, fault-free {value:.4f}\n"
        )
    if asynchronous:
        sys.stdout.write(f"weights: not compared, because {reference.rule} is not deterministic\n")
        return reference.samples == disturbed.samples
    equal = reference.weights_sha256 == disturbed.weights_sha256
    sys.stdout.write(f"weights equal: {'yes' if equal else 'no'}\n")
    return equal
