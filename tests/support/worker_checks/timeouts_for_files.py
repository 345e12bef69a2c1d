"""Delay worker 1 beyond the timeouts, as if it were fetching a checkpoint from another host."""

import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from arignote.base.errors import LostWorkerError
from arignote.session.process import process
from arignote.ssh.worker.timeouts import allow_for_files

SHORT = timedelta(seconds=0.125)


def backend_of(group):
    return group._get_backend(torch.device("cpu"))


def seconds_of(*groups):
    return [backend_of(group).options._timeout.total_seconds() for group in groups]


def be_late():
    time.sleep(4 * SHORT.total_seconds() * dist.get_rank())


dist.init_process_group(sys.argv[1], timeout=timedelta(seconds=200))
world, earlier = dist.group.WORLD, dist.new_group()
dist.new_group([0])
store = dist.distributed_c10d._get_default_store()
of_store = store.timeout
workers = process().groups.workers.split(0)
backend_of(earlier)._set_default_timeout(SHORT)
workers.timeout_seconds = SHORT.total_seconds()

allow_for_files(299.5)
be_late()
later = dist.new_group(timeout=SHORT)
dist.new_group([1])
for group in (earlier, later):
    be_late()
    dist.all_reduce(torch.ones(1), group=group)
be_late()
workers.synchronize("the test")
assert seconds_of(world, earlier, later) == [500, 300.125, 300.125]
assert store.timeout == of_store + timedelta(seconds=300)

backend_of(world)._set_default_timeout(timedelta(seconds=150))
allow_for_files(10)
assert seconds_of(world, earlier, later) == [160, 10.125, 10.125]
allow_for_files(0)
assert seconds_of(world, earlier, later) == [150, 0.125, 0.125]
assert store.timeout == of_store
if dist.get_rank() == 0:
    try:
        workers.wait([workers.receive(torch.ones(1), 1, 5)], "a message that never comes")
    except LostWorkerError as error:
        print(dist.get_backend(), error)
dist.barrier()
