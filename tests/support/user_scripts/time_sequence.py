"""Predict sine waves with full-batch LBFGS, modeled on
pytorch/examples/time_sequence_prediction."""

import argparse

import torch
from torch import nn, optim


class Sequence(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm1 = nn.LSTMCell(1, 9)
        self.linear = nn.Linear(9, 1)

    def forward(self, input):
        outputs = []
        h_t = torch.zeros(input.size(0), 9)
        c_t = torch.zeros(input.size(0), 9)
        for input_t in input.split(1, dim=1):
            h_t, c_t = self.lstm1(input_t, (h_t, c_t))
            outputs += [self.linear(h_t)]
        return torch.cat(outputs, dim=1)


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=2)
opt = parser.parse_args()
torch.manual_seed(0)

phases = torch.randint(-80, 80, (12, 1))
data = torch.sin((torch.arange(20) + phases) / 4.0)
input, target = data[:, :-1], data[:, 1:]
seq = Sequence()
criterion = nn.MSELoss()
optimizer = optim.LBFGS(seq.parameters(), lr=0.8, max_iter=8)
for i in range(opt.steps):
    print("STEP: ", i)

    def closure():
        optimizer.zero_grad()
        out = seq(input)
        loss = criterion(out, target)
        loss.backward()
        return loss

    print("loss:", optimizer.step(closure).item())
