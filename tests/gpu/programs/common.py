"""What the programs share. They run on real and on simulated GPUs; worker 0 prints JSON."""

import json
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

simulation, stand_in = sys.modules.get("simulated_gpu"), sys.modules.get("cuda_stand_in")
"""Both are None on real GPUs."""


def counts():
    """Return what this process has asked of its devices, as far as anything counts that."""
    if not stand_in:
        return Counter(simulation.counts if simulation else {})
    found = stand_in.counts()
    waits = found.waits + found.background_waits
    result = Counter({"waits": waits, "waits of the main thread": found.waits})
    if interpreter := sys.modules.get("cuda_stand_in.interpreter"):
        result["Triton's kernels"] = interpreter.launches.total()
    return result


@contextmanager
def counted(most):
    """Keep in `most` the largest counts of such a block."""
    before = counts()
    yield
    for name in ("waits", "bytes to host", "generators set"):
        most[name] = max(most.get(name, 0), counts()[name] - before[name])


@contextmanager
def machine_with(**facts):
    """Change the machine for a while; one with real GPUs stays as it is."""
    with ExitStack() as stack:
        for name in facts if simulation else ():
            stack.enter_context(patch.object(simulation.machine, name, facts[name]))
        # Any MPI can read the stand-in's memory.
        for route in ("asa", "allreduce") if stand_in and facts.get("is_cuda_aware") else ():
            stack.enter_context(patch(f"arignote.exchange.routes.{route}.cuda_aware", lambda: True))
        yield


def difference(some, other):
    return float((some - other).norm() / other.norm())


def report(rank, results):
    if rank == 0:
        print("RESULT " + json.dumps(results), flush=True)
