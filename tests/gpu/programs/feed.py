"""Batches from loaders on a GPU: pinned, copied during a step, and normalized on the GPU."""

import numpy as np
import torch
from torch import nn

from arignote.config.load import nest, resolve
from arignote.data.base import open_data
from arignote.data.loading.pool import SampleRequest, ServerProcess
from arignote.trainer.feed import open_device_transform, open_feed
from common import machine_with, report, simulation, stand_in

# On a real GPU, a copy must take a while: 64 x 3 x 128 x 128 floats are 12 MiB.
SIDE, BUSY = (16, 8) if simulation or stand_in else (128, 4096)
SPEC, DEVICE = f"synthetic:3x{SIDE}x{SIDE},10,train=500,validation=100", torch.device("cuda:0")
CASES = {
    "default": {},
    "little memory": {"loading.ahead_mib": 1},
    "refused": {},
    "normalized there": {"loading.normalize": "device"},
}
# A process that uses a GPU must not fork.
servers = {name: ServerProcess() for name in CASES}


def tried(server, given):
    given |= {"run.data": SPEC, "run.seed": 5, "train.augment": "crop+mirror", "loading.loaders": 2}
    settings, data = resolve([("", nest(given, ""))]), open_data(SPEC, "crop+mirror")
    feed = open_feed(settings, data, server, own_data=False, samples=100, device=DEVICE, worker=0)
    transform = open_device_transform(settings, data, nn.Linear(1, 1), DEVICE)
    busy, memory = torch.randn(BUSY, BUSY, device=DEVICE), feed._copier._memory
    orders = [np.random.default_rng(epoch).permutation(500) for epoch in range(3)]
    requests = [
        SampleRequest("train", epoch, order[start : start + 64])
        for epoch, order in enumerate(orders)
        for start in range(0, 500, 64)
    ]
    found = {"pinned": memory.is_pinned, "same": True}
    for number, request in enumerate(requests, 1):
        batch = feed.load(request)
        feed.prefetch("train", requests[number:])
        # The GPU reads the batch long after the next copies have started.
        for _ in range(20):
            busy = torch.tanh(busy @ busy)
        right = data.train_batch(request.indices, seed=5, epoch=request.epoch)
        for got, wanted in zip(transform(batch), right, strict=True):
            found["same"] &= got.device == DEVICE and got.cpu().equal(wanted)
    for part in (np.arange(0, 64), np.arange(64, 100)):
        got = transform(feed.load(SampleRequest("validation", 0, part)))
        found["same"] &= got.inputs.cpu().equal(data.validation_batch(part).inputs)
    feed.close()
    return found | {"still pinned": memory.is_pinned}


results = {}
for name, given in CASES.items():
    with machine_with(can_pin=name != "refused"):
        results[name] = tried(servers[name], given)
report(0, results)
