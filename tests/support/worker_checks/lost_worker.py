"""Worker 1 fails in the way named on the command line while the others wait for it."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from pathlib import Path

import psutil
import torch

from arignote.base import failure, log
from arignote.comm import diagnosis
from arignote.comm.process_groups import open_communicator

how = sys.argv[1]
comm = open_communicator(280.0)
diagnosis.LONG_WAIT_SECONDS = 280.0
comm.synchronize("the beginning")
log.set_up(comm.rank)


def shorten_the_deadline():
    """Shorten the timeout once all healthy workers are waiting, so no slow worker is blamed."""
    Path(f"waiting-{comm.rank}").touch()
    while len(list(Path().glob("waiting-*"))) < comm.size - 1:
        time.sleep(0.05)
    lost = psutil.Process(comm.peers[1].pid)
    while how != "sleeps" and lost.status() != psutil.STATUS_STOPPED:
        time.sleep(0.05)
    if how.startswith("late"):
        diagnosis.LONG_WAIT_SECONDS = 0.5
    else:
        comm.timeout_seconds = 3.0


def before_the_wait(*cases):
    if how in cases and comm.rank != 1:
        threading.Thread(target=shorten_the_deadline, daemon=True).start()


try:
    if comm.rank == 1:
        if how == "sleeps":
            time.sleep(3600)
        if how == "elsewhere":
            comm.allreduce_scalars([0.5], "a mean")
        if how == "gathers":
            comm.allgather_object("x" * 100, "the records")
        if how in ("stopped", "late"):
            os.kill(os.getpid(), signal.SIGSTOP)
        if how == "raises":
            raise RuntimeError("a fault of the model's own")
        if how == "exits":
            os._exit(7)
        if how in ("stopped-in-sum", "late-in-sum"):
            comm.synchronize("step 17")
            os.kill(os.getpid(), signal.SIGSTOP)
    before_the_wait("sleeps", "stopped", "late")
    if not (comm.rank == 1 and how.endswith("-in-sum")):
        comm.synchronize("step 17")
    diagnosis.LONG_WAIT_SECONDS = 280.0
    before_the_wait("late-in-sum")
    if how == "stopped-in-sum":
        # A blocking call reads its deadline only once.
        comm.timeout_seconds = 3.0
    comm.allreduce_(torch.ones(1_000_000), "the exchange of step 17")
except BaseException as error:
    failure.report_and_exit(error, comm.rank)
