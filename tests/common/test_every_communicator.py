"""Every communicator passes the same checks: serial, threads, gloo, and MPI under both wheels."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch_launch import run_workers

from arignote.base.errors import LostWorkerError
from arignote.comm.base import Communicator
from arignote.comm.serial import SerialCommunicator
from script import Script

PROGRAMS = Path(__file__).parents[1] / "support/worker_checks"
sys.path.insert(0, str(PROGRAMS))
import comm_checks  # noqa: E402


@pytest.mark.parametrize("check", comm_checks.CHECKS, ids=lambda check: check.__name__)
def test_serial(check: Any) -> None:
    check(SerialCommunicator())


@pytest.mark.parametrize("check", comm_checks.CHECKS, ids=lambda check: check.__name__)
@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_threads(check: Any, size: int) -> None:
    run_threads(thread_comms(size), check)


@pytest.mark.parametrize("check", comm_checks.CHECKS, ids=lambda check: check.__name__)
@pytest.mark.parametrize("size", [1, 3])
def test_threads_with_a_script(check: Any, size: int) -> None:
    run_threads(thread_comms(size, script=Script(seed=size)), check)


def test_probe_finds_every_source() -> None:
    comms = thread_comms(3)
    for sender in comms[1:]:
        for _ in range(2):
            sender.send(torch.ones(1), 0, 1)
    found = []
    while (source := comms[0].probe(1)) is not None:
        found.append(source)
        comms[0].wait([comms[0].receive(torch.empty(1), source, 1)], "a message")
    assert found == [1, 2, 1, 2]


def test_who_is_missing_in_a_nonblocking_sum() -> None:
    def work(comm: Communicator) -> None:
        requests = [comm.iallreduce_scalars([1.0])]
        if comm.rank != 1:
            requests.append(comm.iallreduce_scalars([2.0]))
        for turn, request in enumerate(requests):
            assert request.wait(f"step {turn}").tolist() == [3.0]

    with pytest.raises(LostWorkerError, match=r"^worker 1 did not reach step 1 within 0\.2 s$"):
        run_threads(thread_comms(3, timeout_seconds=0.2), work)


# Messages and codecs are checked with three workers only.
WHAT = {
    2: r"13 checks of the communicator, \d\d? exchanges",
    3: r"13 checks of the communicator, messages, \d\d exchanges",
    4: r"13 checks of the communicator, \d\d? exchanges",
}


@pytest.mark.parametrize(
    ("mpi_cli", "size"),
    [
        ("openmpi", 2),
        pytest.param("openmpi", 3, marks=pytest.mark.slow),
        pytest.param("mpich", 3, marks=pytest.mark.slow),
        pytest.param("mpich", 4, marks=pytest.mark.slow),
    ],
    indirect=["mpi_cli"],
)
def test_mpi(mpi_cli: Any, size: int) -> None:
    ended = mpi_cli("run", "-n", str(size), str(PROGRAMS / "mpi_checks.py"))
    library = "MPICH" if "ARIGNOTE_MPIRUN" in mpi_cli.environment else "Open MPI"
    assert re.search(rf"^checked with {size} workers, {library}.*: {WHAT[size]}$", ended.out, re.M)


@pytest.mark.parametrize("size", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_gloo(cli: Any, size: int) -> None:
    first, *_ = run_workers(cli, size, PROGRAMS / "mpi_checks.py")
    assert re.search(rf"^checked with {size} workers, gloo.*: {WHAT[size]}$", first.stdout, re.M)


def test_one_process_without_mpi(cli: Any) -> None:
    ended = cli("run", "-n", "1", str(PROGRAMS / "mpi_checks.py"))
    assert ended.out == "checked with 1 workers, none (one worker): 13 checks of the communicator\n"
