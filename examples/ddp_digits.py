"""A standard DistributedDataParallel script with no Arignote code, used in docs/tutorial.md.

It trains a small CNN on the digits of scikit-learn, which need no download.
"""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=6)
parser.add_argument("--checkpoint", type=Path, help="save here after each epoch, and resume")
parser.add_argument("--kill", type=int, metavar="EPOCH", help="kill worker 1 in this epoch, once")
arguments = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.set_num_threads(1)  # Emulated hosts share their cores.
torch.manual_seed(0)

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
labels = torch.tensor(digits.target)
train, test = torch.randperm(len(labels)).split(1500)
data = TensorDataset(images[train], labels[train])
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler)

net = nn.Sequential(
    *(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU()),
    *(nn.Conv2d(32, 64, 3, padding=1), nn.ReLU()),
    *(nn.Conv2d(64, 64, 3, padding=1), nn.ReLU()),
    *(nn.MaxPool2d(4), nn.Flatten(), nn.Linear(256, 10)),
)
model = DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)

done = 0
if arguments.checkpoint and arguments.checkpoint.exists():
    saved = torch.load(arguments.checkpoint)
    net.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["epoch"]

for epoch in range(done + 1, arguments.epochs + 1):
    sampler.set_epoch(epoch)
    began = time.perf_counter()
    for step, (inputs, targets) in enumerate(loader):
        if rank == 1 and epoch == arguments.kill and step == 10 and not done:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    seconds = time.perf_counter() - began
    if rank == 0:
        with torch.no_grad():
            accuracy = (net(images[test]).argmax(1) == labels[test]).float().mean()
        print(f"epoch {epoch}: accuracy {accuracy:.1%}, {seconds:.1f} s", flush=True)
    if rank == 0 and arguments.checkpoint:
        # Write to a temporary file and rename it, in case the worker dies while saving.
        partial = arguments.checkpoint.with_suffix(".partial")
        state = {"model": net.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
        torch.save(state, partial)
        partial.replace(arguments.checkpoint)
dist.destroy_process_group()
