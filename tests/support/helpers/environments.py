"""Assign each test to the one environment in which it can run.

Each environment is a pytest marker, by which the Makefile's targets select their tests.
"""

import extended


def of(item):
    """Return the name of a test's environment."""
    if item.get_closest_marker("real_gpu"):
        return "real_gpu"
    if extended.is_in(item, ["tests/cluster"]):
        return "slurm"
    if extended.is_in(item, ["tests/netlab/test_programs.py"]):
        return "programs"
    is_simulated = item.get_closest_marker("simulated_gpu")
    if extended.is_in(item, ["tests/cuda", "tests/gpu"]) and not is_simulated:
        return "emulator"
    return "cpu"
