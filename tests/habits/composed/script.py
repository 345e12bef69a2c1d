"""The script that the habits of an example form.

It reaches other workers only through a door: `attached.Attached` calls Arignote, `ddp.Wrapped` uses
DDP, and the doors in `reference` are plain PyTorch. A batch is a tensor of the numbers of its
samples.
"""

from __future__ import annotations

import warnings
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count

import torch
from torch.utils.data import TensorDataset

from composed.loops import descend
from composed.models import CLASSES, FEATURES, LENGTH, Net

DRIFT_STEPS = 16
"""A script that drifts in its first two steps must be stopped before this one."""


@dataclass
class Record:
    """What one worker, or the reference, has computed."""

    states: list[dict] = field(default_factory=list)
    """The state dict after each step."""
    batches: list[list] = field(default_factory=list)
    """The batches of each epoch."""
    results: list[float] = field(default_factory=list)
    consensus: dict | None = None
    last: dict | None = None
    """The state dict after the consensus."""


@contextmanager
def in_float64():
    before = torch.get_default_dtype()
    torch.set_default_dtype(torch.float64)
    try:
        with warnings.catch_warnings(), torch.random.fork_rng(devices=[]):
            # Torch warns of some habits, such as backward(create_graph=True).
            warnings.simplefilter("ignore")
            yield
    finally:
        torch.set_default_dtype(before)


def state_of(net):
    return {name: tensor.clone().numpy() for name, tensor in net.state_dict().items()}


def make_data(example):
    draw = torch.Generator().manual_seed(example.seed)
    samples = example.samples
    if example.has("drifts"):
        samples += example.workers * example.batch_size  # Every loader then has a step.
    inputs = torch.randn(samples, LENGTH, FEATURES, generator=draw)
    targets = torch.randint(CLASSES, (samples, LENGTH), generator=draw)
    shortest = example["loss"].options.get("shortest", LENGTH)
    lengths = torch.randint(shortest - 1, LENGTH + 1, (samples, 1), generator=draw)
    lengths[2:4] = shortest
    targets.masked_fill_(torch.arange(LENGTH) >= lengths.clamp(min=shortest), -100)
    return TensorDataset(inputs, targets, torch.arange(samples))


def make_loader(example, data, rank):
    return example["loader"].code(data, example.batch_size, rank, example.workers)


def samples_in(example, batch):
    return example["loader"].options.get("samples", lambda batch: batch[2])(batch)


class Run:
    """The variables of the script."""

    def __init__(self, example, door):
        self.example, self.door, self.data = example, door, make_data(example)
        torch.manual_seed(example.seed)
        self.net = Net(example, door.rank)
        self.forward = self.net
        """What the script calls; a door may put a wrapper here."""
        if door.rank:
            self.net.head.reset_parameters()  # All workers must start from worker 0's weights.
        self.optimizers = example["optimizer"].code(self.net)
        self.arguments = example["optimizer"].options.get("arguments", {})
        self.passes = example["loop"].options.get("passes", 1)
        self.epoch = self.batches = self.steps = 0
        self.memory, self.results = {}, []

    def kept(self, name, make):
        if name not in self.memory:
            self.memory[name] = make()
        return self.memory[name]

    def loss(self, batch):
        options = self.example["loss"].options
        may_count_nothing = self.example.has("always steps") or (
            options.get("shortest") == 0 and "count" in options
        )

        def of(samples):
            inputs, targets, _ = self.data[samples]
            loss = self.example["loss"].code(self, inputs, targets, self.passes)
            if may_count_nothing and self.example.has("notices 0"):
                # Where nothing counts, a gradient may be None or 0. This makes it 0.
                dense = not self.example.has("sparse")
                named = self.net.named_parameters()
                loss = loss + sum(
                    0 * p.sum().real for name, p in named if "table" not in name or dense
                )
            return loss

        return self.door.loss(of, batch)

    def zero_grad(self, **options):
        for each in self.optimizers or [self.net]:
            each.zero_grad(**options)

    def step(self):
        for optimizer in self.optimizers:
            optimizer.step(**self.arguments)
        if not self.optimizers:
            descend(self.net.parameters(), 0.1)
        return True

    def train(self):
        """Run the script, and pause after each step."""
        example, door = self.example, self.door
        aside, drifts = example["aside"].code, example.has("drifts") and example.workers > 1
        aside(self, "start")
        door.attach(self)
        torch.manual_seed(example.seed)
        for self.epoch in count() if drifts else range(example.epochs):
            aside(self, "epoch")
            for batch in door.batches(self):
                self.batches += 1
                aside(self, "batch")
                if example["loop"].code(self, batch):
                    self.steps += 1
                    yield
                    aside(self, "step")
                if drifts and self.steps == DRIFT_STEPS:
                    return
        aside(self, "end")
