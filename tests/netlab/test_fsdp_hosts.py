"""FSDP scripts on two emulated hosts of two workers."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CASES = Path(__file__).parents[1] / "support/worker_checks/fsdp/cases.py"
NAMES = "start", "one_amount", "drawn"


def under_torchrun(netlab, rate, variables=""):
    launcher = f"{sys.executable} -m torch.distributed.run --nnodes 2 --nproc-per-node 2"
    host = f"cd {netlab.folder}; env ARIGNOTE_RULE=bsp {variables} {launcher} --master-addr h0"
    script = f"{CASES} {' '.join(NAMES)}"
    both = f"ssh h1 '{host} --node-rank 1 {script}' & {host} --node-rank 0 {script}; wait $!"
    return netlab("2", rate, "--", "sh", "-ec", both, timeout=220)


def test_over_mpi_with_a_run_folder(netlab):
    run = sys.executable, "-m", "arignote", "run", "--hosts=h0:2,h1:2", "--rule=bsp", "--out=run"
    netlab("2", "1gbit", "--", *run, str(CASES), *NAMES, timeout=220)
    assert (netlab.folder / "run/summary.json").exists()


def test_what_bsp_sends_over_mpi(netlab):
    run = sys.executable, "-m", "arignote", "run", "--hosts=h0:1,h1:1", "--rule=bsp"
    names = "reduce_dtypes", "pass_for_each_unit", "no_overlap", "drift_of_last_worker"
    netlab("2", "1gbit", "--", *run, str(CASES.with_name("exchanges.py")), *names, timeout=220)


def test_on_a_slow_link_with_a_run_folder(netlab):
    under_torchrun(netlab, "1mbit", "ARIGNOTE_OUT=run")
    assert (netlab.folder / "run/summary.json").exists()


def test_through_one_port(netlab):
    under_torchrun(netlab, "1gbit", "ARIGNOTE_CONNECT=one-port")
