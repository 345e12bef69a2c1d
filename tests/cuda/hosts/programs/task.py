"""One small training, which ends with the same weights however its batches are divided.

Each step has one sample of each class, in order. So a worker always gets the same few classes, and
can only learn the others from its peers.
"""

import hashlib

import torch
from torch import nn

CLASSES = 16
FEATURES = 33
RATE = 0.2
MOMENTUM = 0.5


class Block(nn.Linear):
    def forward(self, x):
        return super().forward(x.to(self.weight.dtype)).tanh()


class Net(nn.Module):
    """With an odd width, FSDP must pad its shards, and qsgd its blocks."""

    def __init__(self, width):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.Sequential(Block(FEATURES, width), Block(width, width))
        self.head = nn.Linear(width, CLASSES)

    def forward(self, x, labels):
        logits = self.head(self.blocks(x).to(self.head.weight.dtype))
        return {"loss": nn.functional.cross_entropy(logits.float(), labels)}


def samples(steps, alike_steps=0):
    """In the first `alike_steps`, up to four workers get the same classes, so `auto` may switch."""
    generator = torch.Generator().manual_seed(1)
    centers = torch.randn(CLASSES, FEATURES, generator=generator)
    noisy = centers + 0.3 * torch.randn(steps, CLASSES, FEATURES, generator=generator)
    found = [{"x": x, "labels": label} for step in noisy for label, x in enumerate(step)]
    for place in range(alike_steps * CLASSES):
        label = place // 4 % CLASSES
        noise = 0.3 * torch.randn(FEATURES, generator=generator)
        found[place] = {"x": centers[label] + noise, "labels": label}
    return found


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), RATE, MOMENTUM, **options)


def weights_of(model):
    """Return all weights as a vector on the CPU; collective under FSDP."""
    parts = [parameter.detach() for parameter in model.parameters()]
    parts = [part.cuda().full_tensor() if hasattr(part, "full_tensor") else part for part in parts]
    return torch.cat([part.cpu().float().flatten() for part in parts])


def trained_alone(width, data):
    """Train on the CPU, and without an optimizer, which a rule would take for the script's."""
    model = Net(width)
    parameters = list(model.parameters())
    speeds = list(map(torch.zeros_like, parameters))
    for start in range(0, len(data), CLASSES):
        loss = model(**torch.utils.data.default_collate(data[start : start + CLASSES]))["loss"]
        gradients = torch.autograd.grad(loss, parameters)
        for parameter, speed, gradient in zip(parameters, speeds, gradients, strict=True):
            parameter.detach().sub_(speed.mul_(MOMENTUM).add_(gradient), alpha=RATE)
    return weights_of(model)


def judge(model, width, data):
    """Return a digest, the distance from one process as a part of its movement, and the loss."""
    weights, alone, copy = weights_of(model), trained_alone(width, data), Net(width)
    distance = (weights - alone).norm() / (alone - weights_of(copy)).norm()
    nn.utils.vector_to_parameters(weights, copy.parameters())
    return {
        "digest": hashlib.sha256(weights.numpy()).hexdigest(),
        "distance": distance.item(),
        "loss": copy(**torch.utils.data.default_collate(data))["loss"].item(),
    }
