"""Memory of all workers, and locks, which are released when their holder dies."""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import LostWorkerError
from arignote.base.files import memory_file
from arignote.comm import shared_memory
from arignote.comm.base import Communicator
from arignote.comm.shared_memory import CommonVector, FileLocks, SharedRows

CHILD = """
import mmap, os, sys, time
import numpy as np
from arignote.comm.shared_memory import FileLocks
from thread_communicator import thread_comms
path, rank, how = sys.argv[1], int(sys.argv[2]), sys.argv[3]
descriptor = os.open(path, os.O_RDWR)
cells = np.frombuffer(mmap.mmap(descriptor, 8192), dtype=np.int32)
locks = FileLocks(descriptor, cells[1024:], thread_comms(3)[rank])
if how == "adds":
    print("ready", flush=True)
    sys.stdin.readline()
    for _ in range(500):
        with locks.held(5, "it"):
            value = int(cells[0])
            cells[1] += 1
            cells[0] = value + 1
else:
    with locks.held(0, "it"):
        print("ready", flush=True)
        time.sleep(3600)
"""


@pytest.fixture
def shared(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, np.ndarray]]:
    """(the path of a file in memory, made as with conda's Python, its content)."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    made = memory_file("test")
    os.ftruncate(made, 8192)
    yield f"/proc/{os.getpid()}/fd/{made}", np.frombuffer(mmap.mmap(made, 8192), dtype=np.int32)
    os.close(made)


def start(path: str, rank: int, how: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", CHILD, path, str(rank), how]
    pipe = subprocess.PIPE
    helpers = str(Path(__file__).parents[1] / "support/helpers")
    environment = {**os.environ, "PYTHONPATH": helpers}
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment)


def ready(child: subprocess.Popen[str]) -> None:
    assert child.stdout is not None
    assert child.stdout.readline() == "ready\n"


def end(child: subprocess.Popen[str]) -> None:
    child.kill()
    child.communicate()


def test_processes_exclude_each_other(shared: tuple[str, np.ndarray]) -> None:
    path, cells = shared
    children = [start(path, rank, "adds") for rank in range(2)]
    try:
        for child in children:
            ready(child)
        for child in children:
            child.communicate("go\n")
    finally:
        for child in children:
            end(child)
    assert cells[:2].tolist() == [1000, 1000]
    assert not cells[1024:].any()


def test_a_stopped_holder_is_named_and_a_killed_one_releases_its_lock(
    shared: tuple[str, np.ndarray],
) -> None:
    path, cells = shared
    comm = thread_comms(3, timeout_seconds=0.3)[2]
    locks = FileLocks(os.open(path, os.O_RDWR), cells[1024:], comm)
    child = start(path, 1, "holds")
    try:
        ready(child)
        child.send_signal(signal.SIGSTOP)
        # Another lock is free.
        with locks.held(1, "it"):
            pass
        message = (
            r"^worker 1 \(host .*, pid \d+\) has held the counter for 0\.3 s without releasing it\."
        )
        with pytest.raises(LostWorkerError, match=message), locks.held(0, "the counter"):
            pass
        os.kill(child.pid, signal.SIGKILL)
        comm.timeout_seconds = WAIT_SECONDS
        # The holder's death frees the lock. Otherwise this would raise at the deadline.
        with locks.held(0, "the counter"):
            pass
    finally:
        end(child)


def test_a_holder_that_is_not_known_yet(shared: tuple[str, np.ndarray]) -> None:
    path, cells = shared
    comms = thread_comms(2, timeout_seconds=0.05)
    first, second = (FileLocks(os.open(path, os.O_RDWR), cells[1024:], comm) for comm in comms)
    with first.held(0, "it"):
        cells[1024] = 0
        with (
            pytest.raises(
                LostWorkerError,
                match=r"^a worker has held it for 0\.05 s without releasing it\. Check",
            ),
            second.held(0, "it"),
        ):
            pass


def test_no_file_stays_open() -> None:
    def open_files() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    def closed(comm: Communicator) -> None:
        SharedRows(comm, 10, torch.float32, locks=1).close()

    def forgotten(comm: Communicator) -> None:
        SharedRows(comm, 10, torch.float32, locks=1)

    def without_locks(comm: Communicator) -> None:
        SharedRows(comm, 10, torch.float32)

    run_threads(thread_comms(2), closed)
    before = open_files()
    for work in (closed, forgotten, without_locks):
        run_threads(thread_comms(2), work)
        assert open_files() <= before


@pytest.mark.parametrize("pagemap", ["/proc/self/pagemap", "/proc/self/none"])
def test_a_common_vector_is_one_until_a_worker_writes_to_its_own(
    pagemap: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_memory, "_PAGEMAP", Path(pagemap))
    half = 2048

    def work(comm: Communicator) -> list[list[float]]:
        vector = CommonVector(comm, torch.ones(2 * half))
        part = slice(comm.rank * half, (comm.rank + 1) * half)
        seen = []

        def step() -> None:
            comm.synchronize("the step")
            vector.publish(part)
            vector.common[part] += 1
            comm.synchronize("the step")
            seen.append([float(vector.private_view[0]), float(vector.private_view[-1])])

        step()
        if comm.rank == 0:
            vector.private_view.mul_(10)
        seen.append([float(vector.private_view[0]), float(vector.private_view[-1])])
        step()
        step()
        return seen

    # The last element belongs to worker 1, which has not written.
    first, second = run_threads(thread_comms(2), work)
    assert first == [[2, 2], [20, 20], [21, 3], [22, 4]]
    assert second == [[2, 2], [2, 2], [21, 3], [22, 4]]
