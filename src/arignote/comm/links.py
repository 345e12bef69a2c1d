"""Measure bandwidth, latency and clock offsets between ranks, without importing torch.

`arignote doctor` must run without torch. All bandwidth measurements use `measure_rate`, and differ
only in what they time: `doctor` times a pair of ranks, a training run times a ring of its hosts,
and `trickle` times its all-gathers.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from itertools import combinations
from statistics import median
from typing import Any

_PINGS = 20
_CLOCK_PINGS = 3
_LEAST_BYTES = 256 * 1024
_MOST_BYTES = 8 * 1024 * 1024
_ENOUGH_SECONDS = 0.25
_NAP_SECONDS = 0.005


def measure_rate(
    seconds_for: Callable[[int], float],
    least_bytes: int,
    most_bytes: int,
    enough_seconds: float,
    *,
    confirms: bool = False,
    skips_sizes: bool = False,
) -> float:
    """Measure the bandwidth of a network link, in bytes per second.

    The message size doubles until latency is negligible, so a slow link is measured quickly.

    Args:
        seconds_for: times a message of the given size. It must return the same value on all
            participating ranks, so that they stop together.
        least_bytes: the size of the first message.
        most_bytes: stop once the next doubling would exceed this size.
        enough_seconds: stop once a message takes this long.
        confirms: time the last message twice, in case another process has delayed it.
        skips_sizes: quadruple the size after a very fast transfer, which saves round trips.
    """
    size = least_bytes
    while True:
        seconds = seconds_for(size)
        is_largest = 2 * size > most_bytes
        if confirms and (is_largest or seconds >= enough_seconds):
            seconds = min(seconds, seconds_for(size))
        if is_largest or seconds >= enough_seconds:
            return size / seconds
        if skips_sizes and seconds <= enough_seconds / 3:
            size = min(4 * size, most_bytes)
        else:
            size *= 2


def measure_links(comm: Any, seconds: float) -> list[dict[str, float]]:
    """Measure latency and bandwidth for each pair of ranks. All ranks must call this.

    Args:
        comm: an mpi4py communicator.
        seconds: the time after which no more pairs are started. Adjacent ranks go first.
    """
    links = []
    end = time.monotonic() + seconds
    for first, second in sorted(combinations(range(comm.size), 2), key=lambda p: p[1] - p[0]):
        if comm.bcast(time.monotonic() >= end):
            break
        link: dict[str, float] = {"first": first, "second": second}
        if comm.rank in (first, second):
            latency = median(_transfer(comm, first, second, 0) for _ in range(_PINGS)) / 2
            link["latency_us"] = latency * 1e6
            link["there_mbit"] = _rate(comm, first, second)
            link["back_mbit"] = _rate(comm, second, first)
        # Idle ranks sleep, because a blocking barrier would take CPU time from the measured pair.
        barrier = comm.Ibarrier()
        while not barrier.Test():
            time.sleep(_NAP_SECONDS)
        links.append(comm.bcast(link, root=first))
    return links


def measure_clocks(comm: Any) -> list[float]:
    """Return each rank's clock offset from rank 0, in seconds. All ranks must call this."""
    ahead = [0.0]
    for rank in range(1, comm.size):
        trips = []
        for _ in range(_CLOCK_PINGS):
            if comm.rank == 0:
                begun = time.time()
                theirs = comm.sendrecv(None, rank, source=rank)
                trips.append((time.time() - begun, theirs - (begun + time.time()) / 2))
            elif comm.rank == rank:
                comm.recv(source=0)
                comm.send(time.time(), 0)
        # The shortest round trip has the smallest error.
        ahead.append(min(trips)[1] if trips else 0.0)
    return list(comm.bcast(ahead))


def _rate(comm: Any, source: int, target: int) -> float:
    """Measure the bandwidth from rank `source` to rank `target`, in Mbit/s."""
    seconds_for = partial(_transfer, comm, source, target)
    return 8e-6 * measure_rate(seconds_for, _LEAST_BYTES, _MOST_BYTES, _ENOUGH_SECONDS)


def _transfer(comm: Any, source: int, target: int, size: int) -> float:
    """Time an acknowledged send of `size` bytes, and return the same duration on both ranks."""
    message = bytearray(size)
    if comm.rank == target:
        comm.Send(bytearray(), source)
        comm.Recv(message, source)
        comm.Send(bytearray(), source)
        return float(comm.recv(source=source))
    comm.Recv(bytearray(), target)
    begun = time.perf_counter()
    comm.Send(message, target)
    comm.Recv(bytearray(), target)
    spent = time.perf_counter() - begun
    comm.send(spent, target)
    return spent
