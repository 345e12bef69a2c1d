"""Every wait has a deadline: missing workers are named, and no process is left running."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import LostWorkerError, UserError
from arignote.comm import mpi
from arignote.comm.watchdog import Watchdog

PROGRAM = str(Path(__file__).parents[1] / "support/worker_checks" / "lost_worker.py")


@pytest.mark.parametrize(
    ("mpi_cli", "how", "size"),
    [
        ("openmpi", "sleeps", 3),
        pytest.param("openmpi", "stopped", 2, marks=pytest.mark.slow),
        pytest.param("mpich", "sleeps", 3, marks=pytest.mark.slow),
        pytest.param("mpich", "stopped", 2, marks=pytest.mark.slow),
    ],
    indirect=["mpi_cli"],
)
def test_missing_worker_is_named(mpi_cli: Any, how: str, size: int) -> None:
    ended = mpi_cli("run", "-n", str(size), PROGRAM, how, code=1)
    (line,) = ended.err.strip().splitlines()
    here = ", ".join(str(rank) for rank in range(size) if rank != 1)
    assert line.startswith("arignote: error: worker 1 (host ")
    assert f"did not reach step 17 within 3 s (ranks waiting there: {here})" in line


@pytest.mark.slow
def test_worker_stopped_inside_an_exchange(mpi_cli: Any) -> None:
    ended = mpi_cli("run", "-n", "2", PROGRAM, "stopped-in-sum", code=1)
    (line,) = ended.err.strip().splitlines()
    assert line.startswith("arignote: error: worker 1 (host ")
    assert "did not finish the exchange of step 17 within 3 s, although all workers had" in line
    assert line.endswith("(ranks waiting there: 0)")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "place", "after"),
    [
        ("late", "step 17", r"arignote: worker 0: step 17 is continuing after a wait of \d+ s\n"),
        ("late-in-sum", "the exchange of step 17", ""),
    ],
)
def test_late_worker_is_named_while_the_others_wait(
    cli: Any, how: str, place: str, after: str
) -> None:
    process = cli.start("run", "-n", "3", PROGRAM, how)
    with process:
        line = process.stderr.readline()
        found = re.fullmatch(
            r"arignote: worker 0: still waiting for worker 1 \(host .*, pid (\d+)\) at "
            rf"{place} \(since \d\d:\d\d:\d\d\)\n",
            line,
        )
        if found is None:
            process.kill()
        assert found is not None, line
        os.kill(int(found[1]), signal.SIGCONT)
        err = process.communicate()[1]
    assert re.fullmatch(after, err)
    assert process.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "place"),
    [("elsewhere", "a mean"), ("gathers", "the records")],
)
def test_call_that_only_one_worker_makes_is_named(cli: Any, how: str, place: str) -> None:
    ended = cli("run", "-n", "3", PROGRAM, how, code=2)
    (line,) = ended.err.strip().splitlines()
    assert line == (
        f"arignote: error: workers 0, 2 are at step 17, worker 1 is at {place}. All workers must "
        "make the same calls in the same order. Look for a call that only some workers make. "
        "Common causes are a call under `if rank == 0`, a loop that runs longer on some workers, "
        "and calling backward() on a constant loss."
    )


@pytest.mark.slow
def test_uncaught_error_is_reported_once_with_rank_host_and_traceback(cli: Any) -> None:
    ended = cli("run", "-n", "3", PROGRAM, "raises", code=1)
    assert ended.err.count("Traceback (most recent call last)") == 1
    assert ended.err.startswith("arignote: worker 1 on ")
    assert ended.err.strip().endswith("RuntimeError: a fault of the model's own")


@pytest.mark.slow
def test_worker_that_just_exits_ends_the_run(cli: Any) -> None:
    ended = cli("run", "-n", "2", PROGRAM, "exits", code=7)
    assert "Traceback" not in ended.err


def test_threads_name_who_did_not_come() -> None:
    def work(comm: Any) -> None:
        if comm.rank != 1:
            comm.synchronize("step 5")

    with pytest.raises(LostWorkerError, match=r"worker 1 did not reach step 5 within 0\.2 s"):
        run_threads(thread_comms(3, timeout_seconds=0.2), work)


def test_watchdog_acts_only_after_the_deadline() -> None:
    expired: list[str] = []
    watchdog = Watchdog(expired.append, poll_seconds=0.01)
    with watchdog.guard("a quick call", 3600.0):
        time.sleep(0.05)
    assert expired == []
    with watchdog.guard("a slow call", 0.05):
        deadline = time.monotonic() + WAIT_SECONDS
        while not expired and time.monotonic() < deadline:
            time.sleep(0.01)
    assert expired == ["a slow call"]
    watchdog.close()


def test_watchdog_keeps_its_deadline_after_an_error(caplog: pytest.LogCaptureFixture) -> None:
    calls, expired = threading.Semaphore(0), threading.Event()

    def on_wait(*_: object) -> None:
        calls.release()
        raise RuntimeError("a broken query")

    watchdog = Watchdog(lambda _: expired.set(), poll_seconds=0.01, on_wait=on_wait)
    with watchdog.guard("a long call", 3600.0):
        assert all(calls.acquire(timeout=WAIT_SECONDS) for _ in range(3))
    with watchdog.guard("a slow call", 0.0):
        assert expired.wait(WAIT_SECONDS)
    watchdog.close()
    assert caplog.messages == ["an error occurred while waiting for a long call: a broken query"]


@pytest.mark.parametrize("stalled", ["Dup", "allgather"])
def test_a_stalled_start_of_mpi_times_out(monkeypatch: pytest.MonkeyPatch, stalled: str) -> None:
    errors: list[BaseException] = []
    exited = threading.Event()

    def report_and_exit(error: BaseException, _: int) -> None:
        errors.append(error)
        exited.set()

    def stall(*_: object) -> None:
        exited.wait(WAIT_SECONDS)
        raise SystemExit

    comm = SimpleNamespace(Get_rank=lambda: 0, Get_size=lambda: 2, Dup=lambda: comm)
    setattr(comm, stalled, stall)
    library = SimpleNamespace(Query_thread=lambda: 3, THREAD_MULTIPLE=3)
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(MPI=library))
    monkeypatch.setattr(mpi, "_library", lambda: "MPI")
    monkeypatch.setattr(mpi.failure, "report_and_exit", report_and_exit)
    monkeypatch.setattr(mpi.MPICommunicator, "long_wait_seconds", 0.1)
    queries: list[str] = []
    monkeypatch.setattr(mpi._MPIQueries, "answer", lambda _, what: queries.append(what))
    with pytest.raises(SystemExit):
        mpi.MPICommunicator(comm, 1.2)
    [error] = errors
    assert isinstance(error, LostWorkerError) and not queries
    assert str(error).startswith("the workers did not finish the start of MPI within 1.2 s. ")


def test_a_job_of_the_wrong_size(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    import subprocess

    # Without a launcher, nothing removes Open MPI's files.
    for name in ("OMPI_MCA_btl_sm_backing_directory", "TMPDIR"):
        monkeypatch.setenv(name, str(tmp_path))
    # As when mpirun and mpi4py belong to different MPIs: each process is a job of its own.
    code = "from arignote.comm.mpi import join_mpi; join_mpi(expected_size=2, timeout_seconds=280)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert UserError.__name__ in done.stderr
    assert "2 workers were started, but MPI_COMM_WORLD has size 1" in done.stderr
