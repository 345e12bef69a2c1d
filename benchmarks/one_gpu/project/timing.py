"""Read the job's settings, wait until the GPU is free, and time the training steps."""

from __future__ import annotations

import faulthandler
import fcntl
import json
import os
import platform
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

job = SimpleNamespace(**json.loads(Path("job.json").read_text()))
HAS_GPU = torch.cuda.is_available()
DEVICE = torch.device("cuda:0" if HAS_GPU else "cpu")
_PROFILED_STEPS = 4


def rank() -> int:
    """Return this worker's rank under torchrun or MPI."""
    return int(os.getenv("RANK") or os.getenv("OMPI_COMM_WORLD_RANK") or os.getenv("PMI_RANK") or 0)


def register_peer(ddp: Any) -> None:
    """Give a DDP wrapper the communication hook of the job's method, if it has one."""
    name, _, size = job.method.partition(":")
    if name == "fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif name == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, int(size), start_powerSGD_iter=2)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


class Stopwatch:
    """Times the steps that follow the job's warm-up steps.

    Several jobs start at once, because their imports take longer than their steps. The constructor
    waits until no other job uses the GPU. All ranks must call it.

    Args:
        barrier: waits for all workers, if they have no process group.
    """

    def __init__(self, barrier: Callable[[], object] = lambda: None) -> None:
        self._lock = os.open(Path(job.home, "gpu.lock"), os.O_RDONLY) if rank() == 0 else None
        if dist.is_initialized():
            # NCCL would wait on the GPU, and take time from the job that is running.
            barrier = partial(dist.barrier, dist.new_group(backend="gloo"))
        if self._lock is not None:
            fcntl.flock(self._lock, fcntl.LOCK_SH if job.shares_gpu else fcntl.LOCK_EX)
        barrier()
        faulthandler.dump_traceback_later(job.seconds, exit=True)
        self._times = [time.perf_counter()]
        self._sent = [_sent_bytes()]

    def end_step(self) -> None:
        """Record the end of a step."""
        is_boundary = len(self._times) in (job.warm, job.warm + job.steps)
        if is_boundary and HAS_GPU:
            torch.cuda.synchronize()
        if is_boundary:
            self._sent.append(_sent_bytes())
        self._times.append(time.perf_counter())

    def profile(self, step: Callable[[], object]) -> None:
        """Run a few more steps and print worker 0's profile, if the user has asked for it."""
        if not job.profiles:
            return
        with torch.profiler.profile() as profile:
            for _ in range(_PROFILED_STEPS):
                step()
        if rank() == 0:
            for key in "self_device_time_total", "self_cpu_time_total":
                table = profile.key_averages().table(key, 30, max_name_column_width=70)
                sys.stdout.write(f"The profile of {_PROFILED_STEPS} steps:\n{table}\n")

    def report(self, **results: object) -> None:
        """Print the results, and let the next job use the GPU."""
        faulthandler.cancel_dump_traceback_later()
        if self._lock is None:
            return
        if len(self._times) > job.warm + job.steps:
            times = self._times[: job.warm + job.steps + 1]
            results["step_ms"] = round(1e3 * (times[-1] - times[job.warm]) / job.steps, 2)
            results["warm_seconds"] = round(times[job.warm] - times[0], 2)
            results["sent_mb"] = round((self._sent[-1] - self._sent[-2]) / job.steps / 1e6, 2)
            # These are the host's times, which may run ahead of the GPU.
            results["each_ms"] = [round(1e3 * (end - start)) for start, end in pairwise(times)]
        results["device"] = torch.cuda.get_device_name() if HAS_GPU else "CPU"
        results |= {"torch": torch.__version__, "python": platform.python_version()}
        sys.stdout.write(f"\nRESULT {json.dumps(results)}\n")
        sys.stdout.flush()
        fcntl.flock(self._lock, fcntl.LOCK_UN)


def _sent_bytes() -> int:
    """Return how many bytes this emulated host has sent."""
    counters = psutil.net_io_counters(pernic=True)
    return counters["eth0"].bytes_sent if job.rate else 0
