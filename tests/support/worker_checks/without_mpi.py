"""Print the errors that workers get when MPI is unavailable or another worker is lost."""

import os
import signal
import sys
import time

import torch
import torch.distributed as dist

import arignote
from arignote.comm import diagnosis
from arignote.session.process import process

comm = process().groups.workers
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)


def show(call):
    try:
        call()
    except arignote.ArignoteError as error:
        print(f"{type(error).__name__}: {error}", flush=True)


def horovod():
    import arignote.horovod as hvd

    hvd.init()


def late(call):
    """Run `call` on worker 0 only, so that it times out waiting for worker 1."""
    part = comm.split(0)
    if comm.rank == 0:
        part.timeout_seconds = 1.0
        show(lambda: call(part))
    comm.synchronize("the next check")


show(lambda: arignote.attach(model, optimizer, rule="easgd"))
show(lambda: dist.init_process_group("arignote"))
show(horovod)
show(lambda: comm.allgather_object(0, "the records") if comm.rank else comm.synchronize("step 3"))
diagnosis.LONG_WAIT_SECONDS = 0.5
late(lambda part: part.synchronize("step 4"))
diagnosis.LONG_WAIT_SECONDS = 60.0
late(lambda part: part.wait([part.receive(torch.empty(100_000), 1, 0)], "step 5"))
if comm.rank == 1:
    time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)
show(lambda: comm.wait([comm.send(torch.empty(100_000), 1, 0)], "step 6"))
show(lambda: comm.synchronize("step 7"))
sys.exit(3)
