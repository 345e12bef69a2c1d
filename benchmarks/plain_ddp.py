"""A plain DDP script that times the steps of some models; `unchanged_script.py` launches it.

    torchrun --nproc-per-node 2 benchmarks/plain_ddp.py SECONDS MODEL...

Worker 0 prints a line of JSON for each model.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

BATCH_SIZE, CLASSES, WARM_UP_STEPS, LEAST_STEPS = 16, 10, 3, 5
TOKENS, VOCABULARY, WIDTH = 64, 256, 128
Task = tuple[nn.Module, torch.Tensor, torch.Tensor]
"""A model, its inputs, and its targets."""


def with_images(*layers: nn.Module) -> Task:
    """Return the task of classifying images like those of CIFAR-10."""
    images = torch.randn(BATCH_SIZE, 3, 32, 32)
    return nn.Sequential(*layers), images, torch.randint(CLASSES, (BATCH_SIZE,))


def alexnet() -> Task:
    """Return an AlexNet for CIFAR-10, with 9,923,530 parameters."""
    return with_images(
        *(nn.Conv2d(3, 32, 5, padding=2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)),
        *(nn.Conv2d(32, 96, 5, padding=2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)),
        *(nn.Conv2d(96, 128, 3, padding=1), nn.ReLU()),
        *(nn.Conv2d(128, 128, 3, padding=1), nn.ReLU()),
        *(nn.Conv2d(128, 96, 3, padding=1), nn.ReLU(), nn.MaxPool2d(3, 2, 1), nn.Flatten()),
        *(nn.Linear(96 * 4 * 4, 2400), nn.ReLU(), nn.Dropout()),
        *(nn.Linear(2400, 2400), nn.ReLU(), nn.Dropout()),
        nn.Linear(2400, CLASSES),
    )


def cnn() -> Task:
    """Return a small CNN with batch norm, whose weights are nearly all in convolutions."""
    layers: list[nn.Module] = []
    for inputs, outputs in ((3, 32), (32, 64), (64, 128), (128, 128)):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs)]
        layers += [nn.ReLU(), nn.MaxPool2d(2)]
    return with_images(*layers, nn.Flatten(), nn.Linear(128 * 2 * 2, CLASSES))


def mlp() -> Task:
    """Return an MLP with two hidden layers."""
    hidden = nn.Linear(3 * 32 * 32, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU()
    return with_images(nn.Flatten(), *hidden, nn.Linear(512, CLASSES))


class GPT(nn.Module):
    """A byte-level GPT with four causal transformer blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Parameter(torch.zeros(TOKENS, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, 4, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True
            )
            for _ in range(4)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return one row of scores for each token."""
        mask = nn.Transformer.generate_square_subsequent_mask(TOKENS)
        hidden = self.tokens(tokens) + self.positions
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        scores: torch.Tensor = self.head(hidden)
        return scores.flatten(0, 1)


def gpt() -> Task:
    """Return a small GPT."""
    text = torch.randint(VOCABULARY, (BATCH_SIZE, TOKENS + 1))
    return GPT(), text[:, :-1], text[:, 1:].flatten()


TASKS: dict[str, Callable[[], Task]] = {"alexnet": alexnet, "cnn": cnn, "mlp": mlp, "gpt": gpt}


def measure(name: str, seconds: float) -> dict[str, object]:
    """Train a model for about `seconds` after its warm-up, and return the times."""
    module, inputs, targets = TASKS[name]()
    model = DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)

    def step() -> float:
        begun = time.perf_counter()
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), targets)
        torch.autograd.backward(loss)
        optimizer.step()
        return time.perf_counter() - begun

    step()
    first_ended = time.time()
    fastest = min(step() for _ in range(WARM_UP_STEPS - 1))
    steps = torch.tensor(max(LEAST_STEPS, int(seconds / fastest)))
    dist.broadcast(steps, 0)
    return {
        "model": name,
        "bytes": sum(parameter.nbytes for parameter in module.parameters()),
        "first_ended": first_ended,
        "steps": [step() for _ in range(int(steps))],
    }


def main() -> None:
    """Benchmark the models that are listed on the command line."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    for name in sys.argv[2:]:
        line = json.dumps(measure(name, float(sys.argv[1])))
        if dist.get_rank() == 0:
            sys.stdout.write(f"{line}\n")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
