"""What killed workers leave on the host is removed; everything else in shared memory is kept."""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from arignote.base import claims, env_vars, segments
from arignote.launch.leftovers import Leftovers
from arignote.ssh.host.torchrun import Torchrun

# Not a name of an MPI: tests that run at the same time look for those.
NAME = "arignote_test_segment."

LAUNCHER = """
import os, sys
from arignote.config.settings import Launch
from arignote.base import segments
from arignote.base.fork_server import FORK_SERVER
from arignote.launch.command import Launched
from arignote.launch.flavors.base import Direct
from arignote.launch.script import run_script

segments._NAMES = (sys.argv[1],)
worker = (
    "import mmap, os, sys, time\\n"
    "file = open('/dev/shm/' + sys.argv[1] + str(os.getpid()), 'w+b')\\n"
    "file.write(bytes(4096)); file.flush(); memory = mmap.mmap(file.fileno(), 0)\\n"
    "time.sleep(1); print(os.getpid(), flush=True); time.sleep(3600)"
)
# A shell stands for mpirun, whose child the worker is. It looks like one that was forked by a
# server that a stub had to start.
argv = ["/bin/sh", "-c", '"$@"; :', "sh", sys.executable, "-c", worker, sys.argv[1], FORK_SERVER]
run_script(Launch(), Launched(argv, dict(os.environ), Direct(), {}, 1))
"""


def test_nothing_is_left_of_a_killed_launcher(tmp_path, wait_until):
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-c", LAUNCHER, NAME]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as launcher:
        worker = int(launcher.stdout.readline())
        segment = Path("/dev/shm", f"{NAME}{worker}")
        assert segment.exists()
        [control_folder] = tmp_path.iterdir()
        # As an MPI's launcher that is killed too leaves it.
        (control_folder / "ompi.1" / "0").mkdir(parents=True)
        launcher.kill()
    with suppress(ProcessLookupError):
        os.kill(worker, signal.SIGKILL)
    wait_until(lambda: not (segment.exists() or list(tmp_path.iterdir())), "clean folders")


def test_only_segments_of_an_mpi_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(segments, "_NAMES", (NAME,))
    mine, other = (Path("/dev/shm", f"{name}{os.getpid()}") for name in (NAME, "arignote_other."))
    left = Leftovers(tmp_path)
    try:
        for path in (mine, other):
            path.write_bytes(bytes(4096))
        with (
            mine.open("r+b") as one,
            other.open("r+b") as two,
            mmap.mmap(one.fileno(), 0),
            mmap.mmap(two.fileno(), 0),
        ):
            left.note([os.getpid()])
        left.close()
        assert (mine.exists(), other.exists()) == (False, True)
    finally:
        mine.unlink(missing_ok=True)
        other.unlink()


def test_segments_of_a_process_that_has_ended():
    assert segments.mapped_segments(2**22 + 1) == set()


@pytest.fixture
def counters():
    """Two files with the names of torch's counters."""
    files = [Path(f"/dev/shm/torch_{os.getpid()}_test_{number}") for number in range(2)]
    for file in files:
        file.touch()
    yield files
    for file in files:
        file.unlink(missing_ok=True)


@pytest.mark.parametrize("launcher", ["mpi", "killed mpi", "ssh"])
def test_only_claimed_files_are_removed(tmp_path, monkeypatch, counters, launcher):
    folder, sockets = tmp_path / "control", tmp_path / "torch_my work/pymp-abcd1234"
    mine, other = counters
    for path in (folder, sockets):
        path.mkdir(parents=True)
    (sockets / "listener").touch()
    monkeypatch.setenv(env_vars.CONTROL_VARIABLE, str(folder))
    # A full disk has cut this one.
    (folder / claims.FILE).write_text(f"\0{sockets.parent}")
    for path in (mine, sockets):
        claims.claim(str(path))
    assert mine.exists()
    monkeypatch.delenv(env_vars.CONTROL_VARIABLE)
    if launcher == "mpi":
        Leftovers(folder).close()
    elif launcher == "killed mpi":
        Leftovers(folder)._shell.communicate()
    else:
        torchrun = Torchrun(None, None, None)
        torchrun._folder = folder
        torchrun.remove_folder()
    assert (mine.exists(), sockets.exists(), other.exists()) == (False, False, True)
    assert sockets.parent.exists()


def test_without_a_control_folder_a_claim_lasts_as_long_as_its_process(counters, wait_until):
    mine = counters[0]
    program = (
        "import psutil, sys; from arignote.base.claims import claim; claim(sys.argv[1])\n"
        "print(*psutil.Process().children(True), flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    command = [sys.executable, "-I", "-c", program, mine]
    with subprocess.Popen(command, start_new_session=True, **pipes) as worker:
        assert worker.stdout.readline() == b"\n" and mine.exists()
        os.killpg(worker.pid, signal.SIGKILL)
    wait_until(lambda: not mine.exists(), "the file's removal")
