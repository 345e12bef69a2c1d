"""Buffers on a GPU whose stream is late follow worker 0's with the bits that they have on CPUs."""

import cuda_stand_in
import pytest
import torch
from thread_communicator import thread_comms
from torch import nn

from arignote.comm.notes import Notes, Topic
from arignote.drop_in.ddp import buffers


def change(module, rank, step):
    module.count += 1
    module.mean += rank + 1
    if step == 9 + rank:
        module.flags.logical_not_()
        module.later = module.mean.bfloat16().T
    if step == 12 + rank:
        module.large[rank] += 1
    if step == 17:
        module.vanishing = None


def train(device):
    """Return worker 1's buffers after each step, and the waits after the first looks."""
    modules, sides, history = [], [], []
    for comm in thread_comms(2):
        comm.thread_multiple = True
        module = nn.Module()
        module.register_buffer("flags", torch.tensor([True, False, True]))
        module.register_buffer("count", torch.tensor(0))
        module.register_buffer("later", None)
        for name, shape in {"mean": (2, 3), "large": 100, "empty": 0, "vanishing": 2}.items():
            module.register_buffer(name, torch.full_like(torch.empty(shape), 0.3))
        modules.append(module.to(device))
        sides.append(buffers.follow_worker_0(module, Notes(comm, Topic.BUFFERS), set()))
    waits = []
    for step in range(1, 41):
        if step % 8 == 3:
            torch.cuda.synchronize()  # In a training, the host is less than two steps ahead.
        before = cuda_stand_in.counts()
        for rank in (1, 0):
            change(modules[rank], rank, step)
            sides[rank].after_step(step, 0)
        waits.append((cuda_stand_in.counts() - before).waits)
        history.append([buffer.clone() for buffer in modules[1].buffers()])
    sides[0].end()
    return [[buffer.tolist() for buffer in row] for row in history], waits[8:]


@pytest.mark.parametrize(("host_bytes", "waiting_steps"), [(1000, 0), (200, 1), (20, 4)])
def test_only_buffers_without_room_on_the_host_cause_waits(monkeypatch, host_bytes, waiting_steps):
    for name, size in {"_DEVICE_BYTES": 16, "_LARGE_BYTES": 100, "_HOST_BYTES": host_bytes}.items():
        monkeypatch.setattr(buffers, name, size)
    with cuda_stand_in.delay(0.2):
        found, waits = train("cuda")
    assert found == train("cpu")[0]
    assert len(list(filter(None, waits))) == waiting_steps, waits
