"""Runs that are interrupted save; runs that are killed say who died; nothing is left running."""

from __future__ import annotations

import os
import re
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

sys.path.insert(0, str(Path(__file__).parent))
from long_run import LONG, finish, start

from arignote.base.segments import mapped_segments
from arignote.recorder.events import read_events


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 1])
def test_ctrl_c_saves_and_resume_gives_the_same_bits(
    cli: Any, wait_until: Any, reached: Any, summary_of: Any, workers: int
) -> None:
    process = start(cli, wait_until, reached, workers, "--epochs", "50")
    process.send_signal(signal.SIGINT)
    err = finish(process)
    assert process.returncode == 128 + signal.SIGINT
    stopped = summary_of(cli.folder / "run")
    assert stopped["status"] == "stopped"
    assert f"stopped by SIGINT, saved at step {stopped['steps']}. To resume, run: arignote" in err
    length = ("--epochs", "50", "--steps", str(stopped["steps"] + 10))
    cli("train", "--resume", "run", *length)
    cli("train", "cifar10-cnn", "-n", str(workers), *LONG, *length, "--out", "straight")
    resumed, straight = (summary_of(cli.folder / name) for name in ("run", "straight"))
    assert resumed["status"] == "finished"
    assert resumed["weights_sha256"] == straight["weights_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mpi_cli", "number"),
    [("openmpi", signal.SIGTERM), ("mpich", signal.SIGUSR1)],
    indirect=["mpi_cli"],
)
def test_other_signals_stop_too(
    mpi_cli: Any, wait_until: Any, reached: Any, summary_of: Any, number: int
) -> None:
    process = start(mpi_cli, wait_until, reached, 2, "--epochs", "50")
    process.send_signal(number)
    err = finish(process)
    assert process.returncode == 128 + number
    assert summary_of(mpi_cli.folder / "run")["status"] == "stopped"
    assert f"stopped by {signal.Signals(number).name}, saved at step" in err


@pytest.mark.parametrize(
    ("mpi_cli", "victim"),
    [
        ("openmpi", 1),
        *(pytest.param(*other, marks=pytest.mark.slow) for other in (("openmpi", 0), ("mpich", 1))),
    ],
    indirect=["mpi_cli"],
)
def test_a_killed_worker_is_named_and_ends_the_run(
    mpi_cli: Any, wait_until: Any, reached: Any, worker_processes: Any, victim: int
) -> None:
    process = start(mpi_cli, wait_until, reached, 2, "--epochs", "50")
    peer = peers(mpi_cli.folder / "run")[victim]
    # An MPI leaves these behind when its workers are killed.
    shared = segments(process.pid)
    assert shared
    os.kill(peer["pid"], signal.SIGKILL)
    err = finish(process)
    assert process.returncode == 1
    assert worker_processes() == []
    assert not any(segment.exists() for segment in shared)
    lines = err.strip().splitlines()
    wanted = f"worker {victim} (host {peer['host']}, pid {peer['pid']}) was killed by SIGKILL"
    assert wanted in lines[-1]
    assert "To resume, run: arignote train --resume run" in lines[-1]


def segments(launcher: int) -> set[Path]:
    """The shared memory of the MPI that this launcher started."""
    family = psutil.Process(launcher).children(recursive=True)
    return {segment for child in family for segment in mapped_segments(child.pid)}


def peers(folder: Path) -> list[dict[str, Any]]:
    """The workers that were started last."""
    found: list[dict[str, Any]] = [
        e["peers"] for e in read_events(folder) if e["event"] == "start"
    ][-1]
    return found


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["bsp", "local-sgd:period=4", "easgd:period=4"])
def test_a_worker_in_an_endless_loop_is_named_soon(cli: Any, rule: str) -> None:
    (cli.folder / "mine.py").write_text(
        "import os, pathlib\n"
        "from arignote.comm import diagnosis\n"
        "from arignote.models.digits import DigitsMLP\n"
        "class Mine(DigitsMLP):\n"
        "    def loss(self, batch):\n"
        "        diagnosis.LONG_WAIT_SECONDS = 0.5\n"
        "        rank, go = os.environ['OMPI_COMM_WORLD_RANK'], pathlib.Path('go')\n"
        "        while rank == '1' and not go.exists():\n"
        "            pass\n"
        "        return super().loss(batch)\n"
    )
    process = cli.start(
        *("train", "mine.py:Mine", "-n", "3", "--rule", rule, "--steps", "9", "--out", "run"),
        *("--data", "digits", "--exchange", "asa:fp32"),
    )
    with process:
        line = process.stderr.readline()
        # Then it goes on, and the run is no worse for it.
        (cli.folder / "go").touch()
        err = process.communicate()[1]
    peer = peers(cli.folder / "run")[1]
    wanted = rf"waiting for worker 1 \(host {peer['host']}, pid {peer['pid']}\) at .+ \(since \d\d:"
    assert re.search(wanted, line), line + err
    assert process.returncode == 0


@pytest.mark.parametrize(
    "mpi_cli", ["openmpi", pytest.param("mpich", marks=pytest.mark.slow)], indirect=True
)
@pytest.mark.cold
def test_nothing_is_left_behind_whoever_is_killed(
    mpi_cli: Any, wait_until: Any, reached: Any
) -> None:
    temporary, run = mpi_cli.folder / "tmp", mpi_cli.folder / "run"
    temporary.mkdir()
    topologies = set(Path("/tmp").glob("hydra_hwloc_xmlfile_*"))
    mpi_cli.environment["TMPDIR"] = str(temporary)
    process = start(mpi_cli, wait_until, reached, 2, "--epochs", "50", "--restarts", "3")
    shared = set()

    def mpirun() -> int:
        names = ("prterun", "mpiexec")
        return next(p.pid for p in psutil.Process(process.pid).children() if p.name() in names)

    def worker() -> int:
        return int(peers(run)[1]["pid"])

    victims = worker, mpirun, lambda: psutil.Process(worker()).ppid()
    for number, victim in enumerate(victims, 1):
        shared |= mapped_segments(worker())
        os.kill(victim(), signal.SIGKILL)
        again = lambda n=number: sum(e["event"] == "begin" for e in read_events(run)) > n  # noqa: E731
        wait_until(again, f"the restart after {victim}")
    shared |= mapped_segments(worker())
    assert shared
    last = mpirun()
    process.kill()
    # It would remove files of its own.
    os.kill(last, signal.SIGKILL)
    process.communicate()
    # With the last process go its sockets, and the memory that has no name.
    wait_until(lambda: not of_this_test(), "the end of all processes")
    # torch keeps what it has compiled there.
    assert [path for path in temporary.iterdir() if not path.name.startswith("torch")] == []
    assert not any(segment.exists() for segment in shared)
    # Some may belong to a test that runs at the same time.
    left = set(Path("/tmp").glob("hydra_hwloc_xmlfile_*")) - topologies
    wait_until(lambda: not any(path.exists() for path in left), f"{left} are gone")


def of_this_test() -> list[psutil.Process]:
    """All processes that descend from command lines of this test session."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            ours = process.environ().get("ARIGNOTE_TEST") == str(os.getpid())
            if ours and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


@pytest.mark.slow
def test_a_second_signal_ends_the_run_at_once(
    cli: Any, wait_until: Any, reached: Any, worker_processes: Any
) -> None:
    process = start(cli, wait_until, reached, 2, "--epochs", "50")
    peer = peers(cli.folder / "run")[1]
    # One worker cannot come to the step after which all stop.
    os.kill(peer["pid"], signal.SIGSTOP)
    status = Path(f"/proc/{peer['pid']}/status")
    wait_until(lambda: "(stopped)" in status.read_text(), "the stop of the worker")
    process.send_signal(signal.SIGINT)
    # Two signals that arrive together count as one, so wait until the first was passed on.
    wait_until(lambda: re.search(r"ShdPnd:\s+0*[^0\s]", status.read_text()), "the first signal")
    process.send_signal(signal.SIGINT)
    err = finish(process)
    assert process.returncode == 130
    assert "stopped by SIGINT" in err
    assert worker_processes() == []
