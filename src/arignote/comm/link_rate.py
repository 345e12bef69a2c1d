"""The rate of the network between the hosts of a run, as one coarse number.

Buckets, routes and factors change the last bits of a result, so they must not follow the timings of
a run. They follow this number, which is set, or measured before the first step and rounded to a
power of ten. A checkpoint stores it, so that a resumed run goes on in the same way.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Literal

from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.base import Communicator, LinkRate
from arignote.comm.links import measure_rate

LINK_VARIABLE = "ARIGNOTE_LINK_MBIT"
"""Carries `launch.link_mbit` to the workers of a script."""
_SLOWEST = 10
_FASTEST = 100_000
_LEAST_BYTES = 1 << 17
_MOST_BYTES = 1 << 26
_MESSAGE_BYTES = 1 << 18
_ENOUGH_SECONDS = 0.03
_MOST_BYTES_IN_TRAINING = 1 << 23
_PATIENCE_SECONDS = 0.3
_TAG = 5
_WHAT = "the measurement of the link between the hosts"


def coarse(mbit: float) -> int:
    """Round a rate to a power of ten. Common links lie far from where the result changes."""
    return int(10 ** round(math.log10(min(max(mbit, _SLOWEST), _FASTEST))))


def find_link_rate(comm: Communicator, *, may_measure: bool = True) -> LinkRate:
    """Return the rate between the hosts of `comm`, which is the same on all workers; collective.

    Args:
        may_measure: if False, a rate that is neither set nor known yet stays 0.

    Raises:
        UserError: the environment variable that sets it is not a number.
    """
    if comm.host_count == 1:
        return LinkRate()
    if comm.link_rate is None:
        text = comm.allgather_object(os.environ.get(LINK_VARIABLE, ""), _WHAT)[0] or "0"
        if not (text.isascii() and text.isdigit() and len(text) < 10):
            raise UserError(f"{LINK_VARIABLE} is {text!r}: expected Mbit/s, such as 1000")
        given = int(text)
        if not (given or may_measure):
            return LinkRate()
        source: Literal["set", "measured"] = "set" if given else "measured"
        comm.link_rate = LinkRate(given or coarse(measure_mbit(comm)), source)
    return replace(comm.link_rate)


def measure_at_best(comm: Communicator, short_seconds: float) -> tuple[float, float]:
    """Return the bytes per second and the round trip, although the cores may be busy; collective.

    Args:
        short_seconds: a round trip below this need not be exact.
    """

    def seconds_for(size: int) -> float:
        return _least(partial(_pass_on, comm, size), _ENOUGH_SECONDS)

    # A busy thread of the script would keep Python's lock for 5 ms after each of our calls.
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        rate = measure_rate(seconds_for, _LEAST_BYTES, _MOST_BYTES_IN_TRAINING, _ENOUGH_SECONDS)
        return rate, _least(partial(_round_trip, comm), short_seconds)
    finally:
        sys.setswitchinterval(interval)


def _least(measure: Callable[[], float], short_seconds: float) -> float:
    """Repeat a long measurement, since the link delays every try, and busy cores only some."""
    least, tries = measure(), 1
    while least >= short_seconds and (tries - 1) * least < _PATIENCE_SECONDS:
        least, tries = min(least, measure()), tries + 1
    return least


def _round_trip(comm: Communicator) -> float:
    begun = time.perf_counter()
    # A worker that comes late may pass the first one at once.
    comm.synchronize(_WHAT)
    comm.synchronize(_WHAT)
    return float(max(comm.allgather_object(time.perf_counter() - begun, _WHAT)))


def measure_mbit(comm: Communicator) -> float:
    """Return the Mbit/s of the slowest link, while each host sends to the next; collective."""
    _pass_on(comm, 1)  # This opens the connections.
    seconds_for = partial(_pass_on, comm)
    rate = measure_rate(seconds_for, _LEAST_BYTES, _MOST_BYTES, _ENOUGH_SECONDS, confirms=True)
    return 8e-6 * rate


def _pass_on(comm: Communicator, size: int) -> float:
    """Return the seconds in which the first workers of all hosts pass on `size` bytes."""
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
