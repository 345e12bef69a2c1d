import torch
import torch.nn.functional as F
from torch import nn

import arignote.horovod as hvd

BATCHES_PER_ALLREDUCE = 2

hvd.init()
torch.set_num_threads(1)
torch.manual_seed(hvd.rank())
model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1)).double()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
optimizer = hvd.DistributedOptimizer(
    optimizer,
    named_parameters=model.named_parameters(),
    backward_passes_per_step=BATCHES_PER_ALLREDUCE,
)

torch.manual_seed(0)
inputs = torch.randn(10, 48, 8, dtype=torch.float64)
for batch in inputs:
    mine = batch.chunk(hvd.size())[hvd.rank()]
    optimizer.zero_grad()
    for part in mine.chunk(BATCHES_PER_ALLREDUCE):
        loss = F.mse_loss(model(part), part.sum(1, keepdim=True))
        loss.div_(BATCHES_PER_ALLREDUCE)
        loss.backward()
    optimizer.synchronize()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    with optimizer.skip_synchronize():
        optimizer.step()
if hvd.rank() == 0:
    print(f"weights: {sum(p.abs().sum() for p in model.parameters()).item():.9f}")
