"""Unchanged DDP scripts with `--rule`, on several hosts."""

from __future__ import annotations

import sys

import pytest
from unchanged_runs import DRIVER, FRAMEWORKS, PLAIN, check_against_torchrun, names


@pytest.mark.slow
@pytest.mark.timeout(800)
def test_the_weights_of_torchrun(netlab):
    jobs = names(("bsp", "diloco"), PLAIN + FRAMEWORKS)
    run = [sys.executable, "-m", "arignote", "run", "--hosts", "h0:1,h1:1", "--rule", "bsp"]
    netlab("2", "1gbit", "--", *run, DRIVER, *jobs, timeout=400)
    check_against_torchrun(netlab.folder, netlab.environment, 2, jobs)
