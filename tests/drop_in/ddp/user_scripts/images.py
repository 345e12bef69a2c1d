"""A classifier in the manner of PyTorch's ImageNet example."""

import argparse

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
arguments = parser.parse_args()

dist.init_process_group(backend="gloo", init_method="env://", world_size=-1, rank=-1)
torch.manual_seed(0)
images = torch.randn(46, 3, 6, 6)
data = TensorDataset(images, images.mean((2, 3)).argmax(1))
torch.manual_seed(dist.get_rank())
model = nn.Sequential(
    *(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten()),
    *(nn.Dropout(0.1), nn.Linear(64, 3)),
)
model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=1e-4)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.8)
first = 0
if arguments.resume:
    checkpoint = torch.load(arguments.resume)
    first = checkpoint["epoch"]
    model.load_state_dict(checkpoint["state_dict"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    scheduler.load_state_dict(checkpoint["scheduler"])
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=5, sampler=sampler)

for epoch in range(first, first + 2):
    sampler.set_epoch(epoch)
    model.train()
    for inputs, targets in loader:
        loss = nn.functional.cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    model.eval()
    with torch.no_grad():
        correct = sum((model(inputs).argmax(1) == targets).sum() for inputs, targets in loader)
    dist.all_reduce(correct)
    scheduler.step()
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: {correct} correct")
        state = {"epoch": epoch + 1, "state_dict": model.state_dict()}
        state |= {"optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}
        torch.save(state, "checkpoint.pt")
        torch.save(model.state_dict(), "weights.pt")
