import argparse
import os

import torch
import torch.nn.functional as F
from torch import nn

import arignote.horovod as hvd

CHECKPOINT = "checkpoint-{epoch}.pth.tar"
parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=4)
args = parser.parse_args()

hvd.init()
torch.set_num_threads(1)
torch.manual_seed(5)

# Horovod: rank 0 has the checkpoints.
resume_from_epoch = 0
if hvd.rank() == 0:
    for try_epoch in range(args.epochs, 0, -1):
        if os.path.exists(CHECKPOINT.format(epoch=try_epoch)):
            resume_from_epoch = try_epoch
            break
resume_from_epoch = hvd.broadcast(
    torch.tensor(resume_from_epoch), root_rank=0, name="resume_from_epoch"
).item()

model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1)).double()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
if resume_from_epoch > 0 and hvd.rank() == 0:
    checkpoint = torch.load(CHECKPOINT.format(epoch=resume_from_epoch))
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)

for epoch in range(resume_from_epoch, args.epochs):
    torch.manual_seed(epoch)
    for batch in torch.randn(5, 12, 8, dtype=torch.float64):
        mine = batch.chunk(hvd.size())[hvd.rank()]
        optimizer.zero_grad()
        F.mse_loss(model(mine), mine.sum(1, keepdim=True)).backward()
        optimizer.step()
    if hvd.rank() == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(state, CHECKPOINT.format(epoch=epoch + 1))
weights = sum(p.abs().sum() for p in model.parameters()).item()
if hvd.rank() == 0:
    print(f"from {resume_from_epoch}, weights: {weights:.9f}")
