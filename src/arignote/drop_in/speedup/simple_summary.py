"""Print the summary of a run on several hosts whose rule is not timed by `step_timer.py`.

Worker 0 compares two readings of counters that exist anyway, so the workers exchange nothing. The
gate (`comm/gate`) counts the bytes. The waiting time is known only under a rule such as `bsp`,
because without a rule the script communicates through PyTorch alone.
"""

from __future__ import annotations

import math
import os
import sys
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.base import wording
from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.errors import LostWorkerError
from arignote.base.rule_names import AUTO_RULE, rule_option
from arignote.comm.connect_mode import has_gate
from arignote.comm.gate import client
from arignote.comm.waiting import say
from arignote.config.shares import parse_ratio
from arignote.session.no_exchange_warning import at_normal_exit
from arignote.session.record import of_process

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.recorder.phases import Recorder

_COSTLY = 0.1
_READING_SECONDS = 1.0
"""The longest interval between two readings, because each needs a request to the gate."""


class _Reading(NamedTuple):
    steps: int
    seconds: float
    waited_seconds: float
    sent_bytes: float
    """NaN if the bytes are unknown."""


class SimpleSummary:
    """Follows the steps of worker 0 from the end of its first step."""

    def __init__(self) -> None:
        self._rule = ""
        self._hosts: list[str] = []
        self._recorders: list[Recorder] = []
        self._owner: Callable[[], object] = lambda: None
        self._first_weight = 0
        """The id of the first parameter that the optimizer has updated."""
        self._steps = 0
        self._readings: list[_Reading] = []
        """The first and the latest reading."""

    def add_session(self, rule: str, recorder: Recorder, workers: Communicator) -> None:
        """Count the waits and the bytes of a module that trains with `rule`."""
        self._rule, self._hosts = rule, [peer.host for peer in workers.peers]
        self._recorders.append(recorder)

    def after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Count a step of the first optimizer, and take a reading if one is due."""
        if torch.compiler.is_compiling() or not (self._rule or _has_group()):
            return
        # DeepSpeed's ZeRO calls the optimizer several times per step, each time with other weights.
        weight = next((id(one) for group in optimizer.param_groups for one in group["params"]), 0)
        if (first := self._owner()) is None:
            self._owner, self._first_weight = weakref.ref(optimizer), weight
        elif first is not optimizer or weight != self._first_weight:
            return
        self._steps += 1
        now, readings = time.perf_counter(), self._readings
        begun, latest = (readings[0].seconds, readings[-1].seconds) if readings else (now, now)
        # The steps after the latest reading are left out, so they must be a small part of the run.
        if now >= latest + min((latest - begun) / 10, _READING_SECONDS):
            waited = sum(one.seconds["comm"] + one.seconds["sync"] for one in self._recorders)
            readings[1:] = [_Reading(self._steps, now, waited, self._sent_bytes())]

    def _sent_bytes(self) -> float:
        if has_gate():
            with suppress(OSError, LostWorkerError):
                return client.ask("count bytes")[0]
        elif self._hosts and len(set(self._hosts)) == len(self._hosts):
            # With neighbors, these bytes would include the messages within the host.
            return sum(one.wire_bytes for one in self._recorders)
        return math.nan

    def at_end(self) -> None:
        """Print the summary, if the script has taken at least two steps and has not failed."""
        if of_process.has_failed or not self._readings[1:]:
            return
        steps, seconds, waited, sent = (b - a for a, b in zip(*self._readings, strict=True))
        waiting = min(waited / seconds, 1.0) if self._rule else None
        say(wording.simple_summary(self._rule, seconds / steps, sent / steps, waiting))
        if waiting is not None:
            hosts = self._hosts
            text = os.getenv(SHARES_VARIABLE)
            shares = parse_ratio(text, "shares") if text else (1.0,) * len(hosts)
            own = sum(share for share, host in zip(shares, hosts, strict=True) if host == hosts[0])
            gain = (1 - waiting) * sum(shares) / own
            is_cause = gain < wording.WORTHWHILE and waiting >= _COSTLY
            cause = wording.waits_for_others(rule_option(AUTO_RULE)) if is_cause else ""
            say(wording.gain(len(set(hosts)), gain, cause))


def _has_group() -> bool:
    """Return whether the script trains with torch.distributed, and not with `arignote.attach`."""
    dist = torch.distributed
    has_all = dist.is_initialized() and str(dist.get_world_size()) == os.getenv("WORLD_SIZE")
    return has_all and "arignote.script.replica" not in sys.modules


@cache
def simple_summary() -> SimpleSummary:
    """Start to follow the steps. Call this only on worker 0, and outside of an optimizer step."""
    created = SimpleSummary()
    register_optimizer_step_post_hook(created.after_step)
    at_normal_exit(created.at_end)
    return created


def prepare_without_rule() -> None:
    """Follow the steps if `arignote run` has started this process as worker 0 of several hosts."""
    is_first = os.getenv("ARIGNOTE_STARTED") == str(os.getpid()) and os.getenv("RANK") == "0"
    if is_first and os.getenv("LOCAL_WORLD_SIZE") != os.getenv("WORLD_SIZE"):
        simple_summary()
