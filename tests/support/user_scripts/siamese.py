"""Predict whether two images show the same digit, modeled on pytorch/examples/siamese_network."""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn, optim
from torch.utils.data import DataLoader, Dataset


class PairMatcher(Dataset):
    """Image pairs of the same class at even indices and of different classes at odd indices."""

    def __init__(self, size):
        digits = load_digits()
        self.images = torch.tensor(digits.images, dtype=torch.get_default_dtype()) / 16
        self.classes = [(digits.target == c).nonzero()[0] for c in range(10)]
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        same = index % 2 == 0
        first, second = index % 10, (index if same else index + 3) % 10
        one = self.classes[first][index % 100]
        other = self.classes[second][index * 7 % 100]
        return self.images[one], self.images[other], torch.tensor(float(same)).to(self.images)


class SiameseNetwork(nn.Module):
    def __init__(self):
        super().__init__()
        self.tower = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 16))
        self.fc = nn.Linear(32, 1)

    def forward(self, input1, input2):
        both = torch.cat((self.tower(input1), self.tower(input2)), 1)
        return torch.sigmoid(self.fc(both))


parser = argparse.ArgumentParser()
parser.add_argument("--batch-size", type=int, default=36)
args = parser.parse_args()
torch.manual_seed(1)

train_loader = DataLoader(
    PairMatcher(250), batch_size=args.batch_size, shuffle=True, drop_last=True
)
model = SiameseNetwork()
optimizer = optim.SGD(model.parameters(), lr=0.1, momentum=0.9, nesterov=True)
criterion = nn.BCELoss()
for images_1, images_2, targets in train_loader:
    optimizer.zero_grad()
    outputs = model(images_1, images_2).squeeze()
    loss = criterion(outputs, targets)
    loss.backward()
    optimizer.step()
    print(f"Loss: {loss.item():.6f}")
