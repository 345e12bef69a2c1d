"""Train a DCGAN, modeled on pytorch/examples/dcgan."""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--batch-size", type=int, default=24)
parser.add_argument("--niter", type=int, default=1)
opt = parser.parse_args()
torch.manual_seed(999)

dataset = TensorDataset(
    torch.tensor(load_digits().images[:120], dtype=torch.get_default_dtype()).unsqueeze(1) / 8 - 1
)
dataloader = DataLoader(dataset, batch_size=opt.batch_size, shuffle=True)
nz = 8

netG = nn.Sequential(
    nn.ConvTranspose2d(nz, 16, 4), nn.ReLU(), nn.ConvTranspose2d(16, 1, 4, 2, 1), nn.Tanh()
)
netD = nn.Sequential(
    nn.Conv2d(1, 16, 4, 2, 1), nn.LeakyReLU(0.2), nn.Conv2d(16, 1, 4), nn.Flatten(0), nn.Sigmoid()
)
criterion = nn.BCELoss()
optimizerD = optim.Adam(netD.parameters(), lr=0.002, betas=(0.5, 0.999))
optimizerG = optim.Adam(netG.parameters(), lr=0.002, betas=(0.5, 0.999))

for epoch in range(opt.niter):
    for i, (real,) in enumerate(dataloader):
        # Update D: maximize log(D(x)) + log(1 - D(G(z)))
        netD.zero_grad()
        label = torch.ones(len(real))
        errD_real = criterion(netD(real), label)
        errD_real.backward()
        noise = real[:, :, :1, :nz].reshape(-1, nz, 1, 1)
        fake = netG(noise)
        errD_fake = criterion(netD(fake.detach()), torch.zeros(len(real)))
        errD_fake.backward()
        optimizerD.step()
        # Update G: maximize log(D(G(z)))
        netG.zero_grad()
        errG = criterion(netD(fake), label)
        errG.backward()
        optimizerG.step()
        print(
            f"[{epoch}][{i}] Loss_D: {(errD_real + errD_fake).item():.4f} Loss_G: {errG.item():.4f}"
        )
