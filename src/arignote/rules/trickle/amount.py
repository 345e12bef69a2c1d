"""Measure the network, and choose a sustainable compression ratio and delay for `trickle`.

The pair of settings is called an *amount*. The chosen amount is the one that is expected to
increase the training loss the least (`harm`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple

from arignote.base.lazy import torch
from arignote.comm.gathers import Gathers
from arignote.comm.links import measure_rate

LADDER = (
    *(3, 5, 7, 10, 15, 21, 31, 42, 63, 90, 127),
    *(180, 254, 381, 508, 762, 1016, 1524, 2032, 2921, 4064, 5715, 8128),
)
"""The candidate values of `one_in`. Each sends about 0.7 times the bytes of the previous value."""
SPARSEST = 127
"""Above this `one_in`, training needs so many extra steps that Arignote warns. See "The limit of
trickle" in docs/benchmarks/loss.md."""
DENSE = 15
"""With two senders, denser messages did not lower the loss of a small GPT or of distilgpt2."""
_STEEP_FROM = 63
_STEEPNESS = 2.0
_DELAY_HARM = 1.05
"""Slightly more than the harm of doubling `one_in`, so that no two amounts tie."""
_SLICES_HARM = 2.5
"""The penalty for slices, which delay the mean: updates that a slice's owner has not forwarded yet
are missing from all weights. With a simulated GPT and eight senders, direct messages with
`one_in=31` did as well as slices with `one_in=10`."""
# The values below are not based on recorded measurements. `test_amount.py` checks the results.
_SLICED_SENDERS = 4
_CPU_BYTES_PER_SECOND = 25e6
_GPU_BYTES_PER_SECOND = 250e6
"""The message throughput that a worker can process. With a GPU, the host only copies messages."""
LONGEST_DELAY = 8
"""If the latency needs a longer delay than this, the workers wait instead."""
_LOAD = 0.8
"""The target network utilization. The headroom is for steps that are faster than usual."""
_SLACK = 0.5
"""Extra delay in steps, which allows for encoding time and for variation in step times."""
_LEAST_BYTES = 1 << 14
_MOST_BYTES = 1 << 24
_ENOUGH_SECONDS = 0.1
_ENOUGH_LATENCIES = 4
_OUTAGE_SECONDS = 1.0
"""Probe sizes grow slowly, so an all-gather that takes this long suggests a network outage."""
BURST_BYTES = 1 << 18
"""The largest burst that we assume a traffic shaper lets through after an idle period."""
_WHAT = "trickle's network measurement"


class GatherCost(NamedTuple):
    """A cost model for an all-gather: a fixed latency plus the message size over the bandwidth."""

    latency_seconds: float
    bytes_per_second: float
    hops: int = 1
    """2 with slices, where the message size covers both hops and each hop adds the latency."""
    densest: int = DENSE
    """The smallest `one_in` that is worth using."""
    burst_bytes: float = 0.0
    """The bytes of a message that arrive in an initial burst. A burst shortens the delay, but does
    not increase the data that the network can carry per step."""


class Senders(NamedTuple):
    """How many workers send messages, whether all use GPUs, and the `slices` option's value."""

    number: int
    are_on_gpus: bool
    slices: str


class Amount(NamedTuple):
    """A compression ratio (send one in `one_in` elements) and a message delay in steps."""

    one_in: int
    delay: int


def measure(gathers: Gathers, most_bytes: int) -> GatherCost:
    """Measure latency and bandwidth by timing all-gathers. All senders must call this.

    The probe messages grow, but not far beyond `most_bytes`.
    """
    return link_from(partial(_time_two_gathers, gathers), most_bytes)


def link_from(time_two: Callable[[int], tuple[float, float]], most_bytes: int) -> GatherCost:
    """Estimate latency and bandwidth with `time_two`, which times two concurrent all-gathers."""
    latency = min(time_two(1)[0] for _ in range(2))
    start_seconds = _ENOUGH_LATENCIES * latency
    enough = _ENOUGH_SECONDS + start_seconds

    def seconds_of_one(size: int) -> float:
        first, both = time_two(size)
        # The first all-gather includes the latency and TCP slow start. The second may overlap with
        # the first, so the difference alone can underestimate the time.
        return max(both - first, (both - start_seconds) / 2, both / 8)

    def seconds_for(size: int) -> float:
        seconds = seconds_of_one(size)
        if seconds >= enough and size < BURST_BYTES:
            # Part of the probe may have passed in a burst. Measure again now that it is used up.
            seconds = seconds_of_one(size)
        return min(seconds, seconds_of_one(size)) if seconds > enough + _OUTAGE_SECONDS else seconds

    largest = min(max(2 * most_bytes, BURST_BYTES), _MOST_BYTES)
    return GatherCost(
        latency, measure_rate(seconds_for, _LEAST_BYTES, largest, enough, skips_sizes=True)
    )


def _time_two_gathers(gathers: Gathers, size: int) -> tuple[float, float]:
    """Start two all-gathers, and return how long each took. All senders must call this."""
    comm = gathers.comm
    buffers = torch.zeros(2, comm.size, size, dtype=torch.uint8, device="cpu")
    plans = [gathers.plan(buffer) for buffer in buffers]
    comm.synchronize(_WHAT)
    begun = time.perf_counter()
    started = [gathers.start(plan) for plan in plans]
    ends = []
    for gather in started:
        gathers.wait(gather, _WHAT)
        ends.append(time.perf_counter() - begun)
    # Workers leave the synchronization at different times, which cancels in the mean.
    first, second = (comm.allreduce_scalars(ends, _WHAT) / comm.size).tolist()
    return first, second


@cache
def harm(amount: Amount) -> float:
    """Score how much a compression ratio and delay hurt the loss; lower is better.

    The unit is the effect of doubling a low compression ratio.
    """
    halvings = math.log2(amount.one_in)
    steep_halvings = max(halvings - math.log2(_STEEP_FROM), 0.0)
    return halvings + _STEEPNESS * steep_halvings + _DELAY_HARM * amount.delay


def densest(
    senders: int, step_seconds: float, bytes_for: Callable[[int], int], *, is_on_gpus: bool
) -> int:
    """Return the lowest useful compression ratio whose messages can be processed within a step."""
    rate = _GPU_BYTES_PER_SECOND if is_on_gpus else _CPU_BYTES_PER_SECOND
    helpful = (one_in for one_in in LADDER if 2 * DENSE // senders <= one_in < DENSE)
    in_time = (one_in for one_in in helpful if senders * bytes_for(one_in) <= rate * step_seconds)
    return next(in_time, DENSE)


def fitting(
    link: GatherCost, step_seconds: float, bytes_for: Callable[[int], int], fixed: Amount
) -> list[Amount]:
    """Return the compression ratios that the network can sustain, each with its required delay.

    Args:
        bytes_for: returns the size of a message for a value of `one_in`.
        fixed: the user's options, where 0 means automatic.
    """
    # If the latency is more than the longest delay can hide, waiting makes the steps longer.
    step_seconds = max(step_seconds, link.latency_seconds / (LONGEST_DELAY / link.hops - 1))
    budget_bytes = max(_LOAD * step_seconds * link.bytes_per_second, bytes_for(LADDER[-1]))
    ratios = [fixed.one_in]
    if not fixed.one_in:
        ratios = [one for one in LADDER if one >= link.densest and bytes_for(one) <= budget_bytes]
    return [
        Amount(one_in, fixed.delay or _delay(link, step_seconds, bytes_for(one_in)))
        for one_in in ratios
    ]


def _delay(link: GatherCost, step_seconds: float, message_bytes: int) -> int:
    """Return the number of steps that a message needs to arrive, at most `LONGEST_DELAY`."""
    transfer_seconds = message_bytes / link.bytes_per_second
    # If the transfer takes longer than a step, the network determines the step time.
    pace_seconds = max(step_seconds, transfer_seconds)
    if transfer_seconds < step_seconds:
        transfer_seconds = max(message_bytes - link.burst_bytes, 0) / link.bytes_per_second
    steps = (link.latency_seconds + transfer_seconds) / pace_seconds + _SLACK
    needed = math.ceil(steps)
    if link.hops == 2:
        # The second hop carries half of the bytes, and is sent before the step's new message.
        needed += math.ceil(steps - transfer_seconds / 2 / pace_seconds)
    return min(needed, LONGEST_DELAY)


def choose(
    link: GatherCost, step_seconds: float, bytes_for: Callable[[int], int], fixed: Amount
) -> Amount:
    """Return the sustainable compression ratio and delay that hurt the loss the least."""
    return min(fitting(link, step_seconds, bytes_for, fixed), key=harm)


def plan(
    link: GatherCost,
    step_seconds: float,
    bytes_for: Callable[[int, bool], int],
    fixed: Amount,
    senders: Senders,
) -> tuple[Amount, GatherCost]:
    """Choose the initial compression ratio and delay, and whether to use a reduce-scatter.

    Also return `link` with its `hops` and `densest` fields filled in.

    Args:
        bytes_for: maps `one_in` and `is_sliced` to the bytes sent to each other sender.
    """

    def best(*, is_sliced: bool) -> tuple[Amount, GatherCost]:
        def size(one_in: int) -> int:
            return bytes_for(one_in, is_sliced)

        least = densest(senders.number, step_seconds, size, is_on_gpus=senders.are_on_gpus)
        used = link._replace(hops=1 + is_sliced, densest=least)
        return choose(used, step_seconds, size, fixed), used

    if senders.slices != "auto" or any(fixed) or senders.number < _SLICED_SENDERS:
        return best(is_sliced=senders.slices == "on")
    direct = best(is_sliced=False)
    sliced = best(is_sliced=True)
    return sliced if harm(sliced[0]) + _SLICES_HARM < harm(direct[0]) else direct
