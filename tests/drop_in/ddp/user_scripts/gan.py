"""A GAN with two DDP modules, whose critic makes two steps for each of the generator."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import softplus
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
generator = nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 2))
critic = nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Linear(8, 1))
generator, critic = DistributedDataParallel(generator), DistributedDataParallel(critic)
for_generator = torch.optim.Adam(generator.parameters(), 0.01, betas=(0.5, 0.999), eps=1e-4)
for_critic = torch.optim.Adam(critic.parameters(), 0.01, betas=(0.5, 0.999), eps=1e-4)

for step in range(14):
    critic.zero_grad()
    softplus(-critic(torch.randn(6, 2) + 2)).mean().backward()
    fake = generator(torch.randn(6, 4))
    softplus(critic(fake.detach())).mean().backward()
    for_critic.step()
    if step % 2:
        generator.zero_grad()
        softplus(-critic(fake)).mean().backward()
        for_generator.step()

if dist.get_rank() == 0:
    torch.save(nn.ModuleList([generator, critic]).state_dict(), "weights.pt")
dist.destroy_process_group()
