"""Estimate the speedup over a single host from step timings, and identify the main bottleneck.

    gain = (the samples of all workers / the time of a step) / (the speed of the first host)

A worker's speed is its samples divided by its compute time, which is the step time without the
exchange and without the script's own collectives. The slowest worker waits for nobody, so the true
cost of each of these two is the shortest time that any worker spends in it.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from arignote.base import wording
from arignote.base.env_vars import SHARES_VARIABLE
from arignote.config.shares import divide, fastest_counts, ratio_text, shares_option
from arignote.drop_in.qsgd import cost
from arignote.drop_in.qsgd.step import Timing

_COSTLY = 0.1
"""A bottleneck is reported if it takes at least this fraction of a step."""
_ASSUMED_BATCH = 16
"""The per-worker batch size assumed when suggesting `--shares`, if the real size is unknown."""
_NEARLY = 1.03
"""Suggest the simplest shares whose step time is within this factor of the optimum."""


class StepReport(NamedTuple):
    """One worker's average step timings in seconds, with its batch size and GPU memory use."""

    step: float
    exchange: float = 0.0
    """The time spent in the synchronization rule."""
    link: float = 0.0
    """The part of `exchange` that is spent waiting for the network."""
    script: float = 0.0
    """The time spent in the script's own collectives."""
    weight: float = 1.0
    """The size of this worker's batch; only its ratio to the other workers' sizes matters."""
    batch: int = 0
    samples: int = 0
    """The global samples per batch and per step, extrapolated from this worker; 0 if unknown."""
    gpu_bytes: int = 0
    gpu_capacity: int = 0
    """The peak memory that torch held on this worker's GPU, and its capacity; 0 if unknown."""

    @property
    def waiting_share(self) -> float:
        """The fraction of a step spent on synchronization and on the script's collectives."""
        return 1 - self.busy / self.step if self.step > 0 else 0.0

    @property
    def busy(self) -> float:
        """The compute time per step, excluding synchronization and the script's collectives."""
        return max(self.step - self.exchange - self.script, 1e-9)

    @property
    def speed(self) -> float:
        """The worker's throughput without communication, in units of `weight` per second."""
        return self.weight / self.busy


class Remedies(NamedTuple):
    """The options that can still be suggested to the user for speeding up this run."""

    takes_shares: bool = True
    auto: str = ""
    """The option that selects `auto`, if that rule could hide the communication time."""


def gain_of(reports: Sequence[StepReport], hosts: Sequence[str]) -> float:
    """Return the run's estimated speedup compared with training on the first host alone."""
    own = (report for report, host in zip(reports, hosts, strict=True) if host == hosts[0])
    together = sum(report.weight for report in reports) / max(report.step for report in reports)
    return together / sum(report.speed for report in own)


def gain_of_loop(
    parts: Sequence[tuple[int, Sequence[StepReport]]],
    hosts: Sequence[str],
    seconds: float,
    paused_seconds: float,
) -> tuple[float, float]:
    """Return the estimated speedup of a whole training loop, with and without its other work.

    Other work is what the script does outside ordinary steps, such as evaluations and checkpoints.
    It takes as long on one machine.

    Args:
        parts: the number of steps and the workers' reports for each part of the loop.
        paused_seconds: the part of the loop's `seconds` that Arignote took outside ordinary steps.
    """
    times = [steps * max(report.step for report in reports) for steps, reports in parts]
    alone = sum(
        its * gain_of(reports, hosts) for its, (_, reports) in zip(times, parts, strict=True)
    )
    together = max(min(sum(times) + paused_seconds, seconds), sum(times))
    other = max(seconds - together, 0.0)
    return (alone + other) / (together + other), alone / together


def verdict(
    reports: Sequence[StepReport],
    hosts: Sequence[str],
    remedies: Remedies,
    callers: Sequence[str] = (),
    passes: int = 1,
    *,
    gain: float | None = None,
    sender: str = "",
) -> str:
    """Return a message with the estimated speedup and, if there is one, the main bottleneck.

    Args:
        callers: the modules that call the optimizer's step, used to identify the framework.
        passes: the number of backward passes that synchronize gradients in each step.
        gain: the speedup, if it covers more steps than `reports`.
        sender: the script's collective that sends more than the rule, if there is one.
    """
    is_sharded = not remedies.takes_shares
    advice = wording.longer_steps(callers, is_sharded=is_sharded)
    if passes > 1:
        # More accumulation would only add more synchronizing passes.
        advice = wording.sync_last_pass(is_sharded=is_sharded)
    cause = _cause(reports, hosts, remedies, advice, sender)
    gain = gain_of(reports, hosts) if gain is None else gain
    return wording.gain(len(set(hosts)), gain, cause)


def _cause(
    reports: Sequence[StepReport],
    hosts: Sequence[str],
    remedies: Remedies,
    longer_steps: str,
    sender: str,
) -> str:
    step = max(report.step for report in reports)
    balanced = sum(report.weight for report in reports) / sum(report.speed for report in reports)
    slow = max(report.busy for report in reports) - balanced
    exchange = min(report.exchange for report in reports)
    # The sender of a script's large message may only wait for it in the next exchange.
    script = min(report.exchange + report.script for report in reports) - exchange
    most = max(slow, exchange, script)
    if most < _COSTLY * step:
        return ""
    if most == slow:
        return _slow_worker(reports, hosts, remedies)
    if sender:
        return wording.script_sends((exchange + script) / step, sender)
    if most == script:
        return wording.script_waits(script / step)
    link = min(report.link for report in reports)
    is_link = link >= exchange / 2
    advice = longer_steps
    with_trickle = cost.of_trickle(step - link, len(set(hosts)))
    error = cost.relative_error(Timing(link, step), is_lossy=True)
    if is_link and remedies.auto and with_trickle < step * (1 - error):
        advice = f"Use {remedies.auto} to overlap communication with computation."
    return wording.exchange_costs((link if is_link else exchange) / step, advice, is_link=is_link)


def _slow_worker(reports: Sequence[StepReport], hosts: Sequence[str], remedies: Remedies) -> str:
    speeds = [report.speed for report in reports]
    names = [host for host in hosts if hosts.count(host) == 1]
    slow, fast = (
        hosts[rank] if hosts[rank] in names else f"worker {rank}"
        for rank in (speeds.index(min(speeds)), speeds.index(max(speeds)))
    )
    finding = partial(wording.is_slower, slow, fast, min(speeds) / max(speeds))
    if not remedies.takes_shares:
        return finding(wording.NO_SHARES)
    batch = reports[0].batch or _ASSUMED_BATCH * len(reports)
    ratio = _simplest_ratio(batch, speeds)
    step, busy = max(report.step for report in reports), max(report.busy for report in reports)
    weights = sum(report.weight for report in reports)
    saved = busy - _seconds(divide(batch, ratio), speeds) * weights / batch
    if _NEARLY * (step - saved) >= step:
        return finding(wording.TOO_FEW_FOR_SHARES)
    better = gain_of(reports, hosts) * step / (step - saved)
    instead = " instead" if os.environ.get(SHARES_VARIABLE) else ""
    option = shares_option(ratio_text(ratio)) + instead
    return finding(wording.use_shares(option, better, knows_loader=bool(reports[0].batch)))


def _seconds(counts: Sequence[int], speeds: Sequence[float]) -> float:
    return max(count / speed for count, speed in zip(counts, speeds, strict=True))


def _simplest_ratio(batch: int, speeds: Sequence[float]) -> tuple[int, ...]:
    """Return a simple ratio that splits `batch` almost optimally, such as 2,1 for 43 + 21."""
    best = fastest_counts(batch, speeds)
    for total in range(len(speeds), batch):
        ratio = fastest_counts(total, speeds)
        counts = divide(batch, ratio)
        if all(counts) and _seconds(counts, speeds) <= _NEARLY * _seconds(best, speeds):
            return ratio
    return best
