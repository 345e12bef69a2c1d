"""The compression ratio and the delay of `trickle`: the least harmful ones that fit the link."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import cache
from typing import NamedTuple

from arignote.base.lazy import torch
from arignote.comm.gathers import Gathers
from arignote.comm.links import measure_rate

LADDER = (
    *(3, 5, 7, 10, 15, 21, 31, 42, 63, 90, 127),
    *(180, 254, 381, 508, 762, 1016, 1524, 2032, 2921, 4064, 5715, 8128),
)
"""The values of `one_in` that are chosen; each sends about 0.7 of the bytes of the one before."""
SPARSEST = 127
"""The largest measured `one_in` that kept most of a second worker's gain in the loss.

See "The limit of trickle" in docs/benchmarks/across-hosts.md, from which `harm` follows too."""
DENSE = 15
"""With two senders, denser messages did not lower the loss of a small GPT or of distilgpt2."""
_STEEP_FROM = 63
_STEEPNESS = 2.0
_DELAY_HARM = 1.05
"""It is a little more than that of half of the elements, so that no two amounts are as harmful."""
# No recorded measurement set the following. `test_amount.py` checks the amounts that result.
_SLICED_SENDERS = 4
_SLICES_HARM = 0.5
"""Slices compress twice, and their owners have more to compute."""
_CPU_BYTES_PER_SECOND = 25e6
_GPU_BYTES_PER_SECOND = 250e6
"""A worker has time for so many bytes of dense messages. With a GPU, the host only moves them."""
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
    densest: int = DENSE
    """The least `one_in` that is worth sending."""


class Senders(NamedTuple):
    """What the first choice needs to know of the senders; `slices` is the option of that name."""

    number: int
    are_on_gpus: bool
    slices: str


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
    """Return what an amount costs in loss, in units of what half of the elements cost."""
    halvings = math.log2(amount.one_in)
    steep_halvings = max(halvings - math.log2(_STEEP_FROM), 0.0)
    return halvings + _STEEPNESS * steep_halvings + _DELAY_HARM * amount.delay


def densest(
    senders: int, step_seconds: float, bytes_for: Callable[[int], int], *, is_on_gpus: bool
) -> int:
    """Return the least `one_in` that lowers the loss, and for which the workers have time."""
    rate = _GPU_BYTES_PER_SECOND if is_on_gpus else _CPU_BYTES_PER_SECOND
    helpful = (one_in for one_in in LADDER if 2 * DENSE // senders <= one_in < DENSE)
    in_time = (one_in for one_in in helpful if senders * bytes_for(one_in) <= rate * step_seconds)
    return next(in_time, DENSE)


def fitting(
    link: Link, step_seconds: float, bytes_for: Callable[[int], int], fixed: Amount
) -> list[Amount]:
    """Return the amounts whose messages need less than a step, each with the delay that it needs.

    Args:
        bytes_for: returns the size of a message for a value of `one_in`.
        fixed: the user's options; 0 leaves one open.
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


def _delay(link: Link, step_seconds: float, message_bytes: int) -> int:
    """Return the steps until a message is there."""
    transfer_seconds = message_bytes / link.bytes_per_second
    # If even that message takes longer than a step, the link sets the pace.
    pace_seconds = max(step_seconds, transfer_seconds)
    steps = (link.latency_seconds + transfer_seconds) / pace_seconds + _SLACK
    needed = math.ceil(steps)
    if link.hops == 2:
        # The means are half of the bytes, and leave before the step's new message.
        needed += math.ceil(steps - transfer_seconds / 2 / pace_seconds)
    return min(needed, LONGEST_DELAY)


def choose(
    link: Link, step_seconds: float, bytes_for: Callable[[int], int], fixed: Amount
) -> Amount:
    """Return the least harmful of the amounts that are `fitting`."""
    return min(fitting(link, step_seconds, bytes_for, fixed), key=harm)


def plan(
    link: Link,
    step_seconds: float,
    bytes_for: Callable[[int, bool], int],
    fixed: Amount,
    senders: Senders,
) -> tuple[Amount, Link]:
    """Choose the first amount; return it, and the link with its `hops` and `densest`.

    Args:
        bytes_for: returns the bytes for each other sender, for `one_in` and whether it is sliced.
    """

    def best(*, is_sliced: bool) -> tuple[Amount, Link]:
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
