"""Detect when the network between hosts is the training bottleneck, and suggest a remedy.

A single worker cannot tell a slow network from a slow peer. But the last worker to reach an
exchange waits for no peer, so the shortest wait of all workers is due to the network.

The workers compare their times after the 4th, 8th, 16th, ... exchange at which all of them
synchronize anyway: a step of bsp, or a round of a rule with a period. Other rules are not watched.
"""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from arignote.base.rule_names import EXCHANGE_VARIABLE
from arignote.comm.link_rate import coarse, find_link_rate
from arignote.config.exchange_spec import AUTO
from arignote.recorder.phases import PHASES
from arignote.rules.base import Rule, StepInput
from arignote.rules.bsp import BSP
from arignote.rules.driver import Driver

_FIRST_COMPARISON = 4
_KEPT = 32
"""The workers compare at most this many of their last intervals."""
_LEAST_SECONDS = 1.0
"""The minimum time to measure. In shorter runs, timings are unreliable and speed matters little."""
_MOSTLY = 0.5
"""The network is the bottleneck if the workers wait for it more than this fraction of the time."""


class Interval(NamedTuple):
    """One worker's timings and bytes sent between two consecutive synchronizations."""

    seconds: float
    busy_seconds: float
    """The time spent loading data, computing gradients and updating the weights."""
    held_seconds: float
    """The time that may have been spent waiting for the network."""
    wire_bytes: float


class Finding(NamedTuple):
    """The effect of the network on all workers between two consecutive synchronizations."""

    share: float
    """The fraction of the time that even the slowest worker spent waiting."""
    speed: float
    """The estimated speedup over training on a single host."""
    seconds: float
    wire_bytes: float
    """The bytes that all workers sent."""


def typical(by_worker: Sequence[Sequence[Interval]], per_host: int) -> Finding:
    """Summarize the interval in which the workers spent the median fraction of time waiting.

    Taking the median ignores outliers, such as intervals that include validation.
    """
    findings = []
    for intervals in zip(*by_worker, strict=True):
        # An interval that took no time gets a share of 0, instead of a division by zero.
        seconds = max(one.seconds for one in intervals) or math.inf
        share = min(one.held_seconds for one in intervals) / seconds
        on_one_host = sum(one.busy_seconds for one in intervals) / per_host
        sent = sum(one.wire_bytes for one in intervals)
        findings.append(Finding(share, on_one_host / seconds, seconds, sent))
    # Findings sort by their first field, the share.
    return sorted(findings)[(len(findings) - 1) // 2]


def has_met(rule: Rule, step_input: StepInput) -> bool:
    """Return whether all workers synchronized with each other in the rule's latest step."""
    if isinstance(rule, BSP):
        return not step_input.is_averaged
    return Driver(rule).has_ended_period


class LinkWatch:
    """Monitors step timings to detect when the network is the bottleneck."""

    def __init__(self) -> None:
        self._exchanges = 0
        self._intervals: deque[Interval] = deque(maxlen=_KEPT)
        self._before: Interval | None = None
        self._watched_seconds = 0.0
        self._has_found = False

    def after_exchange(self, rule: Rule, option_form: str) -> str:
        """Record an exchange, and return a one-time warning if the network is slow, or else "".

        All ranks must call this.

        Args:
            option_form: how this user chooses a rule, with `{}` for its name. If the script
                supports the `auto` rule, this is the option that selects `auto`.
        """
        if self._has_found:
            return ""
        self._note(rule)
        count = self._exchanges
        is_power_of_two = count.bit_count() == 1
        if count < _FIRST_COMPARISON or not is_power_of_two:
            return ""
        comm = rule.comm
        own = [self._watched_seconds, list(self._intervals)]
        watched, intervals = zip(*comm.allgather_object(own, "the workers' times"), strict=True)
        hosts = [peer.host for peer in comm.peers]
        per_host = max(map(hosts.count, set(hosts)))
        finding = typical([[Interval(*one) for one in each] for each in intervals], per_host)
        is_slow = min(watched) >= _LEAST_SECONDS and finding.share > _MOSTLY
        # A lossy exchange may spend its time on compression, which a faster link would not save.
        self._has_found = is_slow and (_is_exact(rule) or _bytes_explain(finding, rule))
        rule.recorder.end("sync")
        if not self._has_found:
            return ""
        return _advice(finding, rule, per_host, option_form)

    def _note(self, rule: Rule) -> None:
        calc, comm, sync, wait = (rule.recorder.seconds[phase] for phase in PHASES)
        # With bsp, control messages may queue behind the gradients, so `sync` time counts too. With
        # periodic rules, the network is idle before each synchronization.
        held = comm + sync if isinstance(rule, BSP) else comm
        now = Interval(calc + comm + sync + wait, calc + wait, held, rule.recorder.wire_bytes)
        # Skip the first interval, which includes warm-up.
        if self._before is not None:
            interval = Interval(*(a - b for a, b in zip(now, self._before, strict=True)))
            self._intervals.append(interval)
            self._watched_seconds += interval.seconds
        self._before = now
        self._exchanges = self._exchanges + 1


def _is_exact(rule: Rule) -> bool:
    """Return whether the rule applies the exact mean gradient in every step."""
    return isinstance(rule, BSP) and rule.exchange.codec.lossless and not rule.options.delay


def _bytes_explain(finding: Finding, rule: Rule) -> bool:
    """Return whether low bandwidth, rather than compression time, explains the waiting.

    All ranks must call this.
    """
    megabits = 8e-6 * finding.wire_bytes / rule.comm.host_count
    # The network is the bottleneck at or below this bandwidth. Compare coarsely, because the
    # measured bandwidth is approximate.
    critical_mbit = megabits / (_MOSTLY * finding.seconds)
    return coarse(find_link_rate(rule.comm).mbit) <= coarse(critical_mbit)


def _advice(finding: Finding, rule: Rule, per_host: int, option_form: str) -> str:
    # With several workers on a host, bsp runs within the hosts and trickle between them.
    suggestion = "trickle" if per_host == 1 else "bsp/trickle"
    option = option_form.format(suggestion)
    is_auto = option == option_form
    # The `auto` rule only works with the `auto` exchange.
    has_exchange = is_auto and os.environ.get(EXCHANGE_VARIABLE, AUTO) not in ("", AUTO)
    if has_exchange or not rule.exchange.codec.lossless:
        option += " with the exchange auto"
    if rule.exchange.tree is not None:
        option += " without logical workers"
    tradeoff = (
        "the result will no longer be exact"
        if _is_exact(rule)
        else "it changes the training result"
    )
    remedy = "sends only as much data as the network can transfer during each step"
    if is_auto:
        remedy = f"quantizes the gradients and, if that is not enough, {remedy}"
    # The format `.2g` would write large numbers with an exponent.
    speed = f"{finding.speed:.2g}" if finding.speed < 10 else f"{finding.speed:.0f}"
    return (
        f"the workers spend {finding.share:.0%} of their time waiting for the network, so "
        f"{rule.comm.host_count} hosts are about {speed} times as fast as one machine. Consider "
        f"using {option}, which {remedy}. Note that {tradeoff}."
    )
