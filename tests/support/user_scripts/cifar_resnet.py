"""Train a ResNet with a cosine schedule and keep the best checkpoint, modeled on
kuangliu/pytorch-cifar."""

import argparse

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset


class BasicBlock(nn.Module):
    def __init__(self, planes):
        super().__init__()
        self.conv1 = nn.Conv2d(planes, planes, 3, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(planes)
        self.conv2 = nn.Conv2d(planes, planes, 3, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(planes)

    def forward(self, x):
        out = F.relu(self.bn1(self.conv1(x)))
        return F.relu(self.bn2(self.conv2(out)) + x)


parser = argparse.ArgumentParser()
parser.add_argument("--lr", default=0.1, type=float)
parser.add_argument("--batch-size", type=int, default=48)
parser.add_argument("--epochs", type=int, default=2)
args = parser.parse_args()
torch.manual_seed(0)

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.get_default_dtype()).unsqueeze(1) / 16
labels = torch.tensor(digits.target)
trainloader = DataLoader(
    TensorDataset(images[:200], labels[:200]), batch_size=args.batch_size, shuffle=True
)
testloader = DataLoader(TensorDataset(images[1600:], labels[1600:]), batch_size=100)

net = nn.Sequential(
    nn.Conv2d(1, 8, 3, padding=1), BasicBlock(8), BasicBlock(8), nn.Flatten(), nn.Linear(512, 10)
)
net = nn.SyncBatchNorm.convert_sync_batchnorm(net).to(memory_format=torch.channels_last)
criterion = nn.CrossEntropyLoss()
optimizer = optim.SGD(net.parameters(), lr=args.lr, momentum=0.9, weight_decay=5e-4)
scheduler = optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.epochs)

best_acc = 0
for epoch in range(args.epochs):
    net.train()
    for inputs, targets in trainloader:
        optimizer.zero_grad()
        loss = criterion(net(inputs), targets)
        loss.backward()
        optimizer.step()
    net.eval()
    with torch.no_grad():
        correct = sum((net(x).argmax(1) == y).sum().item() for x, y in testloader)
    acc = 100.0 * correct / len(testloader.dataset)
    print(f"Epoch: {epoch} Acc: {acc:.3f}")
    if acc > best_acc:
        torch.save({"net": net.state_dict(), "acc": acc, "epoch": epoch}, "ckpt.pth")
        best_acc = acc
    scheduler.step()
