"""A training loop that resumes from an in-memory snapshot if a worker dies, with the same result.

arignote run -n 2 --restarts 3 examples/snapshots.py
arignote chaos -n 2 examples/snapshots.py               kills workers, and compares the weights
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import arignote

torch.manual_seed(0)
inputs = torch.randn(4000, 20)
data = TensorDataset(inputs, (inputs[:, 0] * inputs[:, 1] > 0).long())

model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
replica = arignote.attach(model, optimizer)
loader = replica.shard(DataLoader(data, batch_size=32, shuffle=True))
torch.manual_seed(arignote.rank())  # Each worker has its own dropout.

things = {"model": model, "optimizer": optimizer, "loader": loader}
state = arignote.load("run", **things)
for epoch in range(state.get("epoch", 0), 10):
    for rows, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(rows), labels).backward()
        optimizer.step()
        arignote.snapshot("run", **things, epoch=epoch)

right = model.eval()(inputs).argmax(1) == data.tensors[1]
arignote.print(f"accuracy on the training data: {right.float().mean():.1%}")
