"""Measure network bandwidth, latency and worker speed for `arignote doctor`, without MPI."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import combinations
from statistics import fmean, median
from typing import Any, NamedTuple

import torch

from arignote.base import accelerator, topology
from arignote.base.devices import ACCELERATOR, CPU
from arignote.comm.base import Communicator
from arignote.comm.links import measure_rate
from arignote.tools.doctor.checks import LinkReport

_WHAT = "the measurement of the links"
_TAG = 5
_PINGS = 9
_LEAST_BYTES = 1 << 18
_MOST_BYTES = 1 << 26
_MESSAGE_SECONDS = 0.5
_COMPUTE_SECONDS = 2.0
_INTERVALS = 8
"""The compute benchmark is split into this many intervals to estimate its noise."""
_TOLERANCE = 0.12
"""Relative speed differences below this are ignored when suggesting `--shares`."""
_CPU_WIDTH = 512
_GPU_WIDTH = 4096


class Speed(NamedTuple):
    """A worker's throughput in GFLOP/s: the mean, minimum and maximum over the timed intervals."""

    mean: float
    least: float
    most: float

    @staticmethod
    def of(rates: Sequence[float]) -> Speed:
        """Build a `Speed` from the GFLOP/s measured in each interval."""
        return Speed(fmean(rates), min(rates), max(rates))


def measure_links(
    comm: Communicator, seconds: float, names: Sequence[str] = ()
) -> list[LinkReport]:
    """Measure bandwidth and latency between each pair of hosts. All ranks must call this.

    Args:
        seconds: the time limit, after which no further pair is started.
        names: the display name of each rank's host. Defaults to the hostnames.
    """
    names = names or [peer.host for peer in comm.peers]
    links = []
    end = time.monotonic() + seconds
    for first, second in combinations(range(comm.size), 2):
        if any(comm.allgather_object(time.monotonic() >= end, _WHAT)):
            break
        round_trip = median(_transfer(comm, first, second, 1) for _ in range(_PINGS))
        link = LinkReport(
            first=names[first],
            second=names[second],
            there_mbit=_mbit(comm, first, second, round_trip),
            back_mbit=_mbit(comm, second, first, round_trip),
            latency_us=round_trip / 2 * 1e6,
        )
        links.append(link)
    return links


def _mbit(comm: Communicator, source: int, target: int, round_trip: float) -> float:
    seconds_for = partial(_transfer, comm, source, target)
    enough = max(_MESSAGE_SECONDS, 15 * round_trip)
    return 8e-6 * measure_rate(seconds_for, _LEAST_BYTES, _MOST_BYTES, enough, confirms=True)


def _transfer(comm: Communicator, source: int, target: int, size: int) -> float:
    """Time sending `size` bytes and receiving an acknowledgment. All ranks must call this."""
    message = torch.zeros(size, dtype=torch.uint8)
    answer = torch.zeros(1, dtype=torch.uint8)
    arrival = [comm.receive(message, source, _TAG)] if comm.rank == target else []
    comm.synchronize(_WHAT)
    begun = time.perf_counter()
    if comm.rank == source:
        comm.wait([comm.send(message, target, _TAG), comm.receive(answer, target, _TAG)], _WHAT)
    elif comm.rank == target:
        comm.wait(arrival, _WHAT)
        comm.wait([comm.send(answer, source, _TAG)], _WHAT)
    return float(comm.allgather_object(time.perf_counter() - begun, _WHAT)[source])


def measure_workers(count: int) -> dict[str, Any]:
    """Benchmark `count` workers concurrently on this host, and return their devices and speeds.

    If the host has a GPU that does not work, `gpu_problem` says why, and nothing is measured.
    """
    problem = accelerator.why_unusable(count)
    if not problem:
        try:
            return _measure_gpus(count)
        except RuntimeError as error:
            problem = accelerator.explain_failure(error)
    if accelerator.available() or topology.has_gpu():
        return {"devices": [], "speeds": [], "gpu_problem": problem}
    return _measure_cpus(count)


def _measure_gpus(count: int) -> dict[str, Any]:
    numbers = [worker % accelerator.count() for worker in range(count)]
    with ThreadPoolExecutor(count) as pool:
        rates = list(pool.map(_gflops, [torch.device(ACCELERATOR, n) for n in numbers]))
    devices = [accelerator.name(number) for number in numbers]
    return {"devices": devices, "speeds": [Speed.of(its) for its in rates]}


def _measure_cpus(count: int) -> dict[str, Any]:
    if count > 1 and "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(1)  # torchrun does the same.
    with ThreadPoolExecutor(count) as pool:
        rates = list(pool.map(_gflops, [torch.device(CPU)] * count))
    # These workers share the same cores, so any speed difference between them is noise.
    speed = Speed.of([fmean(interval) for interval in zip(*rates, strict=True)])
    return {"devices": [CPU] * count, "speeds": [speed] * count}


def _gflops(device: torch.device) -> list[float]:
    """Benchmark matrix multiplication on `device`, and return the GFLOP/s of each interval."""
    width = _CPU_WIDTH
    dtype = torch.float32
    if accelerator.is_gpu(device):
        width = _GPU_WIDTH
        # Measure in 16 bits, because GPUs may rank differently in fp32.
        dtype = torch.bfloat16 if accelerator.computes_bf16(device) else torch.float16
    matrix = torch.rand(width, width, dtype=dtype, device=device)

    def multiply() -> None:
        (matrix @ matrix)[0, 0].item()  # Reading a value waits for the device.

    multiply()
    rates = []
    for _ in range(_INTERVALS):
        products = 0
        seconds = 0.0
        begun = time.perf_counter()
        while seconds < _COMPUTE_SECONDS / _INTERVALS:
            multiply()
            products += 1
            seconds = time.perf_counter() - begun
        rates.append(2e-9 * width**3 * products / seconds)
    return rates


def without_noise(speeds: Sequence[Speed]) -> list[float]:
    """Return each worker's mean speed, with measurement noise smoothed out.

    Workers whose speed ranges overlap or nearly overlap all get the mean speed of their group.
    """
    alike: list[list[Speed]] = []
    for speed in sorted(speeds, key=lambda one: one.least):
        if not alike or speed.least > (1 + _TOLERANCE) * max(one.most for one in alike[-1]):
            alike.append([])
        alike[-1].append(speed)
    means = {speed: fmean(one.mean for one in group) for group in alike for speed in group}
    return [means[speed] for speed in speeds]


def unequal_shares(by_host: Sequence[Sequence[Speed]]) -> str:
    """Return a `--shares` value that fits the workers' speeds, or "" if they are about equal."""
    if not all(by_host):
        return ""
    shares = shares_for(without_noise([one for its in by_host for one in its]))
    return ",".join(map(str, shares)) if len(set(shares)) > 1 else ""


def shares_for(speeds: Sequence[float]) -> list[int]:
    """Return the smallest integers that are proportional to `speeds`, to within 12%."""
    least = 1
    while True:
        exact = [least * speed / min(speeds) for speed in speeds]
        if all(abs(round(share) - share) <= _TOLERANCE * share for share in exact):
            return [round(share) for share in exact]
        least += 1
