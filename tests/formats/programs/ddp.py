"""A DDP script that never names Arignote. Each of two workers takes 48 steps with 4 samples."""

import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
data = TensorDataset(torch.randn(384, 16), torch.arange(384) % 3)
model = DistributedDataParallel(nn.Linear(16, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for inputs, targets in DataLoader(data, 4, sampler=DistributedSampler(data)):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(inputs), targets).backward()
    # Steps are recorded at most once in a second, so the run must last a few seconds.
    time.sleep(0.05)
    optimizer.step()
dist.destroy_process_group()
