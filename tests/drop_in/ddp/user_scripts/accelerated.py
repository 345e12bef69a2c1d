"""A loop with Accelerate: `accelerated.py [STATE]`."""

import sys

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

accelerator = Accelerator(gradient_accumulation_steps=2)
torch.manual_seed(0)
points = torch.randn(60, 5)
loader = DataLoader(TensorDataset(points, points.sin().sum(1, keepdim=True)), batch_size=3)
model = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-4)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
if sys.argv[1:]:
    accelerator.load_state(sys.argv[1])

for _ in range(2):
    for inputs, targets in loader:
        with accelerator.accumulate(model):
            loss = nn.functional.mse_loss(model(inputs), targets)
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    accelerator.print(accelerator.gather(loss.detach()).mean())
    accelerator.save_state("state")

accelerator.wait_for_everyone()
accelerator.save(accelerator.unwrap_model(model).state_dict(), "weights.pt")
accelerator.end_training()
