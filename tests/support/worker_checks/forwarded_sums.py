"""Test `qsgd`'s gradient sums over Arignote's backend, which replaces NCCL in port-forwarded runs.

The argument has a letter for the host of each worker.
"""

import sys
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from arignote.base.errors import LostWorkerError, UserError
from arignote.comm import gloo_group
from arignote.drop_in.qsgd.route import Route
from arignote.drop_in.qsgd.sums import Sums
from arignote.drop_in.qsgd.timer import Timer

HOSTS = sys.argv[1]
gloo_group._HEAD_BYTES = 1001
dist.init_process_group("gloo")
rank = dist.get_rank()
ours = dist.new_group(backend="arignote", timeout=timedelta(seconds=280))
others = [other for other in range(len(HOSTS)) if other != rank]


def begin(group, sizes, *, is_eager):
    route = Route(group, HOSTS)
    route.is_eager = is_eager
    sums = Sums(route, Timer(None, torch.device("cpu")))
    torch.manual_seed(rank)
    buckets = [torch.randn(size) for size in sizes]
    for bucket in buckets:
        sums.begin(bucket, 8)
    return sums, buckets


def summed(group, *, is_eager):
    sums, buckets = begin(group, [1, 900, 1100, 100_000] * 5, is_eager=is_eager)
    sums.finish()
    return torch.cat(buckets)


def the_sums_have_the_bits_of_gloo():
    expected = summed(dist.group.WORLD, is_eager=False)
    for is_eager in (False, True, False, True):
        assert torch.equal(summed(ours, is_eager=is_eager), expected)


def a_whole_pass_arrives_before_its_receiver_has_come():
    deadline = time.monotonic() + 280
    while rank == 1 and not ours._comm._heads[0][11][0].done():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    begin(ours, [900] * 12, is_eager=True)[0].finish()


def different_calls_are_named(call, words):
    group = dist.new_group(backend="arignote", timeout=timedelta(seconds=280))
    with pytest.raises(UserError, match=f"different calls.*{words}"):
        call(group) if rank == 0 else swap_thrice(group, 5000)
    if rank:
        with pytest.raises(LostWorkerError, match=r"earlier operation.*different calls"):
            dist.barrier(group)


def swap_thrice(group, size):
    tensors = torch.zeros(3, 2, len(others), size)
    for work in [group.swap(*pair, others, is_eager=True) for pair in tensors]:
        work.wait()


the_sums_have_the_bits_of_gloo()
if HOSTS == "ab":
    a_whole_pass_arrives_before_its_receiver_has_come()
different_calls_are_named(dist.barrier, "barrier.*all_to_all")
different_calls_are_named(lambda group: swap_thrice(group, 6000), "6000.*5000")
dist.barrier()
if rank:
    with pytest.raises(LostWorkerError, match="exited or lost its connection"):
        swap_thrice(ours, 5000)
