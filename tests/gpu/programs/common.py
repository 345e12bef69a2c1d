"""What the programs share. They run on real and on simulated GPUs; worker 0 prints JSON."""

import json
import sys
from collections import Counter
from contextlib import contextmanager

simulation = sys.modules.get("simulated_gpu")
"""None on real GPUs."""


@contextmanager
def counted(most):
    """Keep in `most` the largest counts that the simulation has seen in such a block."""
    before = Counter(simulation.counts) if simulation else None
    yield
    for name in ("waits", "bytes to host", "generators set") if simulation else ():
        most[name] = max(most.get(name, 0), simulation.counts[name] - before[name])


@contextmanager
def machine_with(**facts):
    """Change the simulated machine for a while; a real one stays as it is."""
    before = {name: getattr(simulation.machine, name) for name in facts} if simulation else {}
    for name in before:
        setattr(simulation.machine, name, facts[name])
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(simulation.machine, name, value)


def difference(some, other):
    return float((some - other).norm() / other.norm())


def report(rank, results):
    if rank == 0:
        print("RESULT " + json.dumps(results), flush=True)
