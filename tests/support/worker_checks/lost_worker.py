"""Worker 1 fails in the way named on the command line while the others wait for it."""

from __future__ import annotations

import os
import signal
import sys
import time

import torch

from arignote.base import failure, log
from arignote.comm import diagnosis
from arignote.comm.process_groups import open_communicator

how = sys.argv[1]
comm = open_communicator(280.0)
comm.synchronize("the beginning")
if how in ("sleeps", "stopped", "stopped-in-sum"):
    comm.timeout_seconds = 3.0
log.set_up(comm.rank)
if how.startswith("late"):
    diagnosis.LONG_WAIT_SECONDS = 0.5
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
    if not (comm.rank == 1 and how.endswith("-in-sum")):
        comm.synchronize("step 17")
    comm.allreduce_(torch.ones(1_000_000), "the exchange of step 17")
except BaseException as error:
    failure.report_and_exit(error, comm.rank)
