"""A plain PyTorch training loop, made data-parallel by the three lines marked (arignote).

python examples/plain_loop.py                       one worker, no MPI
arignote run -n 2 examples/plain_loop.py            two workers
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import arignote  # (arignote)

torch.manual_seed(0)
digits = load_digits()
inputs = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
targets = torch.tensor(digits.target)
loader = DataLoader(TensorDataset(inputs, targets), batch_size=32, shuffle=True)

model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
replica = arignote.attach(model, optimizer)  # (arignote)
loader = replica.shard(loader)  # (arignote)

for _ in range(10):
    for images, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(images), labels)
        loss.backward()
        optimizer.step()

accuracy = (model(inputs).argmax(1) == targets).float().mean()
arignote.print(f"n = {replica.size}: accuracy {accuracy:.4f}, loss of the last batch {loss:.4f}")
