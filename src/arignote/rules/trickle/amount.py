"""The compression ratio and the delay of `trickle`: it sends what the link carries in a step."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import NamedTuple

from arignote.base.lazy import torch
from arignote.comm.gathers import Gathers
from arignote.comm.links import measure_rate

LADDER = (15, 21, 31, 42, 63, 90, 127, 361, 511, 723, 1023, 1447, 2047, 2895, 4095, 8191)
"""The values of `one_in` that are chosen; each sends about 0.7 of the bytes of the one before.

More than one in 15 costs processor time, and did not lower the loss."""
SPARSEST = 127
"""The largest measured `one_in` that kept most of a second worker's gain in the loss.

See "The limit of trickle" in docs/benchmarks/across-hosts.md."""
# No recorded measurement set the following. `test_amount.py` checks the amounts that result.
_SLICED_SENDERS = 4
_SLICED_BEYOND = 63
LONGEST_DELAY = 8
"""With a still longer latency, the workers rather wait."""
_LOAD = 0.8
"""The part of a step during which the link is busy. The rest is left for steps that are faster."""
_SLACK = 0.5
"""Steps that a message may be late: for its encoding, and because the workers' steps vary."""
_LEAST_BYTES = 1 << 14
_MOST_BYTES = 1 << 24
_ENOUGH_SECONDS = 0.1
_ENOUGH_LATENCIES = 4
_BEYOND_A_BURST_BYTES = 1 << 18
_WHAT = "trickle's measurement of the link"


class Link(NamedTuple):
    """What an all-gather takes: `latency_seconds`, and the time for the bytes of one message."""

    latency_seconds: float
    bytes_per_second: float
    hops: int = 1
    """With slices, the bytes are those of two hops, and each hop has the latency."""


class Amount(NamedTuple):
    """The options of the same names, once they are known."""

    one_in: int
    delay: int


def measure(gathers: Gathers, most_bytes: int) -> Link:
    """Time all-gathers of growing messages, not much beyond `most_bytes`; collective."""
    latency = min(_time_two_gathers(gathers, 1)[0] for _ in range(2))

    def seconds_for(size: int) -> float:
        first, both = _time_two_gathers(gathers, size)
        # Only what the second one adds counts. The first takes the latency, TCP's slow start, and
        # the burst that a shaper allows. But if both arrive at once, the rate is not infinite.
        return max(both - first, both / 8)

    largest = min(max(2 * most_bytes, _BEYOND_A_BURST_BYTES), _MOST_BYTES)
    enough = _ENOUGH_SECONDS + _ENOUGH_LATENCIES * latency
    return Link(latency, measure_rate(seconds_for, _LEAST_BYTES, largest, enough, skips_sizes=True))


def _time_two_gathers(gathers: Gathers, size: int) -> tuple[float, float]:
    """Start two all-gathers at once, and return the seconds until each has ended; collective."""
    comm = gathers.comm
    buffers = torch.zeros(2, comm.size, size, dtype=torch.uint8, device="cpu")
    comm.synchronize(_WHAT)
    begun = time.perf_counter()
    started = [gathers.start(buffer) for buffer in buffers]
    ends = []
    for gather in started:
        gathers.wait(gather, _WHAT)
        ends.append(time.perf_counter() - begun)
    # Workers leave the synchronization at different times, which cancels in the mean.
    first, second = (comm.allreduce_scalars(ends, _WHAT) / comm.size).tolist()
    return first, second


def choose(
    link: Link, step_seconds: float, bytes_for: Callable[[int], int], fixed: Amount
) -> Amount:
    """Return the longest message that needs less than a step, and the steps until it is there.

    Args:
        bytes_for: returns the size of a message for a value of `one_in`.
        fixed: the user's options; 0 leaves one open.
    """
    # If the latency is more than the longest delay can hide, waiting makes the steps longer.
    step_seconds = max(step_seconds, link.latency_seconds / (LONGEST_DELAY / link.hops - 1))
    budget_bytes = _LOAD * step_seconds * link.bytes_per_second
    fitting = (one_in for one_in in LADDER if bytes_for(one_in) <= budget_bytes)
    smallest = min(LADDER, key=bytes_for)
    one_in = fixed.one_in or next(fitting, smallest)

    transfer_seconds = bytes_for(one_in) / link.bytes_per_second
    # If even that message takes longer than a step, the link sets the pace.
    pace_seconds = max(step_seconds, transfer_seconds)
    steps = (link.latency_seconds + transfer_seconds) / pace_seconds + _SLACK
    needed = math.ceil(steps)
    if link.hops == 2:
        # The means are half of the bytes, and leave before the step's new message.
        needed += math.ceil(steps - transfer_seconds / 2 / pace_seconds)
    return Amount(one_in, fixed.delay or min(needed, LONGEST_DELAY))


def wants_slices(option: str, senders: int, fixed: Amount, direct: Amount) -> bool:
    """Return whether to use slices, if whole messages to all senders would have `direct`."""
    if option != "auto":
        return option == "on"
    # Slices lengthen the delay and compress twice, which pays only if much more can be sent.
    return not any(fixed) and senders >= _SLICED_SENDERS and direct.one_in > _SLICED_BEYOND
