"""qsgd's link under FSDP's own reduction, with its streams and a GPU for each worker.

The simulated GPUs have no DTensors. So the parameters are stand-ins, and a pass only calls the
function by which FSDP reduces a unit.
"""

import os
import sys
from types import SimpleNamespace
from unittest.mock import patch

import torch
import torch.distributed as dist
from simulated_gpu import nccl, runtime, streams
from torch.distributed.fsdp._fully_shard import _fsdp_collectives as fsdp

import arignote
from arignote.base.internals.fsdp import running_reduction
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.link import ShardExchange
from arignote.drop_in.qsgd.choice import BitWidthTuner
from common import difference, report, simulation

RANK, BITS = int(os.environ["RANK"]), int(sys.argv[1])
DEVICE = torch.device("cuda", RANK)
UNITS, LENGTHS = 4, (150, 6)


def record_event(stream):
    event = streams.Event()
    event.record(stream)
    return event


streams.Stream.record_event = record_event
streams.Stream.wait_stream = streams.Stream.follow
fsdp._get_device_handle = lambda _: runtime.cuda
torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl")
GRID = hosts.grid()
HOST_GROUP = hosts._group_of_host("nccl")
link = ShardExchange(hosts.group_of_peers("nccl"), DEVICE, BitWidthTuner(BITS))
scattering, reducing = streams.Stream(), streams.Stream()


class ReduceScatter:
    def allocate(self, size, **options):
        return torch.empty(size, **options)

    def __call__(self, output_tensor, input_tensor, group, op):
        dist.all_reduce(input_tensor, op, group)
        output_tensor.copy_(input_tensor.view(group.size(), -1)[group.rank()])


def holder(length):
    return SimpleNamespace(
        fsdp_placement=SimpleNamespace(dim=0),
        sharded_size=(length // GRID.host.size,),
        padded_sharded_param_size=torch.Size([length // GRID.host.size]),
        contiguous_sharded_stride=(1,),
        sharded_param=SimpleNamespace(grad=None),
        offload_to_cpu=False,
        to_sharded_dtensor=lambda part: SimpleNamespace(_local_tensor=part),
    )


def reduce(gradients, *, waits):
    def hook(vector):
        link.average(vector, None if waits else running_reduction())

    holders = list(map(holder, LENGTHS))
    within = HOST_GROUP, scattering, ReduceScatter(), None, None, DEVICE, None
    fsdp.foreach_reduce(holders, list(gradients), *within, None, reducing, True, None, hook)
    return holders


def one_pass(seed):
    """Return the distance from the mean, the mean itself, and the waits of the host for the GPU."""
    torch.manual_seed(seed)
    everyone = torch.randn(UNITS, dist.get_world_size(), sum(LENGTHS))
    own = everyone[:, RANK].to(DEVICE)
    before = simulation.counts["waits"]
    # As under hybrid sharding, the two groups may run at once. Their order is still checked.
    with patch.object(nccl.ProcessGroupNCCL, "_check_that_others_have_ended"):
        units = [reduce((2 * own[n] / 2).split(LENGTHS), waits=n == 1) for n in range(UNITS)]
        streams.current_stream().follow(reducing)
        link.finish()
    waits = simulation.counts["waits"] - before
    # A collective of the script must find that both have ended.
    dist.all_reduce(torch.ones(1, device=DEVICE))
    found = torch.cat(
        [one.sharded_param.grad._local_tensor for unit in units for one in unit]
    ).cpu()
    means = (part for unit in everyone.mean(1) for part in unit.split(LENGTHS))
    expected = torch.cat([part.chunk(GRID.host.size)[GRID.host.rank] for part in means])
    return difference(found, expected), found.tolist(), waits


distances, means, waits = zip(*map(one_pass, range(3)), strict=True)
by_host = GRID.peers.allgather_object(means, "the test")
results = {
    "distance": max(max(GRID.everyone.allgather_object(distances, "the test"), key=max)),
    "identical": all(one == by_host[0] for one in by_host),
    "waits": waits[-1],
}
report(RANK, results)
# The imitation of NCCL reads its data from worker 0's store, which must outlive those reads.
arignote.barrier()
dist.destroy_process_group()
