"""Estimate the network bandwidth between the hosts of a run.

The choice of bucket sizes, all-reduce algorithms and sufficient factors affects floating-point
rounding, so it must not depend on noisy timings. Instead it depends on this one number, which the
user sets, or which is measured before the first step and rounded to a power of ten. Checkpoints
store it, so that a resumed run makes the same choices.
"""

from __future__ import annotations

import math
import os
import sys
import time
from dataclasses import replace
from functools import partial
from itertools import combinations
from statistics import median, quantiles
from typing import Literal

from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.base import Communicator, LinkRate
from arignote.comm.links import measure_rate

LINK_VARIABLE = "ARIGNOTE_LINK_MBIT"
"""The environment variable that passes `launch.link_mbit` to the workers of a script."""
_SLOWEST = 10
_FASTEST = 100_000
_LEAST_BYTES = 1 << 17
_MOST_BYTES = 1 << 26
_MESSAGE_BYTES = 1 << 18
_ENOUGH_SECONDS = 0.03
_MOST_BYTES_IN_TRAINING = 1 << 23
_PATIENCE_SECONDS = 0.3
_PINGS = 12
_NAP_SECONDS = 0.0002
_WAKE_UPS = 8
"""Roughly how many times per round trip a thread must be scheduled and acquire the GIL."""
_TAG = 5
_WHAT = "the measurement of the link between the hosts"


def coarse(mbit: float) -> int:
    """Round a bandwidth to a power of ten, so that measurement noise rarely changes it."""
    return int(10 ** round(math.log10(min(max(mbit, _SLOWEST), _FASTEST))))


def find_link_rate(comm: Communicator, *, may_measure: bool = True) -> LinkRate:
    """Return the configured or measured bandwidth between hosts. All ranks must call this.

    Args:
        may_measure: if False, return a bandwidth of 0 unless one is set or already measured.

    Raises:
        UserError: ARIGNOTE_LINK_MBIT is not a number.
    """
    if comm.host_count == 1:
        return LinkRate()
    if comm.link_rate is None:
        text = comm.allgather_object(os.environ.get(LINK_VARIABLE, ""), _WHAT)[0] or "0"
        if not (text.isascii() and text.isdigit() and len(text) < 10):
            raise UserError(
                f"{LINK_VARIABLE} must be a bandwidth in Mbit/s, such as 1000, but got {text!r}"
            )
        given = int(text)
        if not (given or may_measure):
            return LinkRate()
        source: Literal["set", "measured"] = "set" if given else "measured"
        comm.link_rate = LinkRate(given or coarse(measure_mbit(comm)), source)
    return replace(comm.link_rate)


def measure_at_best(comm: Communicator) -> tuple[float, float, float]:
    """Measure the best-case bandwidth between hosts during training. All ranks must call this.

    Return the bytes per second, followed by the round-trip time and the jitter from `_ping`.
    """
    # By default, a busy thread of the script would hold the GIL for 5 ms after each of our calls.
    interval = sys.getswitchinterval()
    sys.setswitchinterval(_NAP_SECONDS)
    try:
        round_trip, noise = _ping(comm)
        enough = _ENOUGH_SECONDS + 4 * noise
        seconds_for = partial(_pass_on_at_best, comm, enough)
        sizes = _LEAST_BYTES, _MOST_BYTES_IN_TRAINING
        return measure_rate(seconds_for, *sizes, enough, skips_sizes=True), round_trip, noise
    finally:
        sys.setswitchinterval(interval)


def _pass_on_at_best(comm: Communicator, enough_seconds: float, size: int) -> float:
    """Time a transfer of `size` bytes, retrying slow attempts, and return the shortest time.

    A slow network delays every attempt, whereas CPU contention delays only some.
    """
    least, tries = _pass_on(comm, size), 1
    while least >= enough_seconds and (tries - 1) * least < _PATIENCE_SECONDS:
        least, tries = min(least, _pass_on(comm, size)), tries + 1
    return least


def _ping(comm: Communicator) -> tuple[float, float]:
    """Return the longest round-trip time between two workers, and the jitter from CPU load.

    Each direction uses its fastest attempt. The clock offset between workers cancels in the sum.
    """
    delays, wake_ups = [], []
    for _ in range(_PINGS):
        sent = comm.allgather_object(time.perf_counter(), _WHAT)
        now = time.perf_counter()
        delays.append([now - moment for moment in sent])
        time.sleep(_NAP_SECONDS)
        wake_ups.append(time.perf_counter() - now - _NAP_SECONDS)
    by_sender = list(zip(*delays, strict=True))
    upper = [quantiles(tries)[-1] for tries in by_sender]
    own = [*map(min, by_sender)], upper, _WAKE_UPS * median(wake_ups)
    *tables, waking = zip(*comm.allgather_object(own, _WHAT), strict=True)
    pairs = list(combinations(range(comm.size), 2))
    best, late = (max(table[a][b] + table[b][a] for a, b in pairs) for table in tables)
    return best, max(late - best, *waking)


def measure_mbit(comm: Communicator) -> float:
    """Measure the slowest link in a ring of the hosts, in Mbit/s. All ranks must call this."""
    _pass_on(comm, 1)  # This opens the connections.
    seconds_for = partial(_pass_on, comm)
    rate = measure_rate(seconds_for, _LEAST_BYTES, _MOST_BYTES, _ENOUGH_SECONDS, confirms=True)
    return 8e-6 * rate


def _pass_on(comm: Communicator, size: int) -> float:
    """Time a transfer in which one worker per host sends `size` bytes to the next host."""
    hosts = [peer.host for peer in comm.peers]
    firsts = [hosts.index(host) for host in dict.fromkeys(hosts)]
    takes_part = comm.rank in firsts
    leaving, arriving = torch.zeros(2, size * takes_part, dtype=torch.uint8, device="cpu")
    comm.synchronize(_WHAT)
    begun = time.perf_counter()
    if takes_part:
        place = firsts.index(comm.rank)
        left, right = firsts[place - 1], firsts[(place + 1) % len(firsts)]
        requests = [comm.receive(part, left, _TAG) for part in arriving.split(_MESSAGE_BYTES)]
        requests += [comm.send(part, right, _TAG) for part in leaving.split(_MESSAGE_BYTES)]
        comm.wait(requests, _WHAT)
    return float(max(comm.allgather_object(time.perf_counter() - begun, _WHAT)))
