"""Compare steps of a hand-written loop with `arignote.attach` and DistributedDataParallel.

arignote run -n 2 benchmarks/own_loop.py
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import click
import torch
from torch import nn

import arignote
from arignote.models.resnet import ResNet18
from arignote.session.process import process
from arignote.tools.bench.harness import Case, Row, gloo_group, measure, report


def perceptron(width: int, layers: int) -> nn.Module:
    """Fully connected layers of equal width."""
    return nn.Sequential(
        *(nn.Sequential(nn.Linear(width, width), nn.ReLU()) for _ in range(layers))
    )


def residual() -> nn.Module:
    """ResNet-18 for ten classes."""
    model: Any = ResNet18()
    model.dataset = SimpleNamespace(sample_shape=(3, 64, 64), classes=range(10))
    module: nn.Module = model.build()
    return module


def attach(module: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
    """Train `module` with Arignote."""
    arignote.attach(module, optimizer)
    return module


WRAPPERS: dict[str, Callable[[nn.Module, Any], nn.Module]] = {
    "attach": attach,
    "ddp": lambda module, _: nn.parallel.DistributedDataParallel(module),
    "plain": lambda module, _: module,
}


def case(name: str, module: nn.Module, inputs: torch.Tensor) -> Case:
    """Return a benchmark case that runs a training step on a copy of `module`."""
    module = copy.deepcopy(module)
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-4, momentum=0.9)
    wrapped = WRAPPERS[name](module, optimizer)

    def step() -> None:
        optimizer.zero_grad()
        wrapped(inputs).square().mean().backward()
        optimizer.step()

    return Case(name, step, peer=name != "attach", samples=len(inputs))


@click.command()
@click.option("--seconds", default=20.0, show_default=True, help="For each model.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def main(seconds: float, as_json: bool) -> None:
    """Time steps of four models with attach, with DDP, and without any exchange."""
    comm = process().groups.workers
    torch.manual_seed(comm.rank)
    images, layout = torch.randn(8, 3, 64, 64), torch.channels_last
    models: dict[str, tuple[nn.Module, torch.Tensor]] = {
        "MLP, 1.3 M parameters": (perceptron(512, 5), torch.randn(32, 512)),
        "MLP, 59 M parameters": (perceptron(2048, 14), torch.randn(16, 2048)),
        "ResNet-18, 8 images of 64 x 64": (residual(), images),
        "ResNet-18, channels_last": (
            residual().to(memory_format=layout),
            images.to(memory_format=layout),
        ),
    }
    rows: list[Row] = []
    with gloo_group(comm):
        for title, (module, inputs) in models.items():
            cases = [case(name, module, inputs) for name in WRAPPERS]
            rows += measure(title, cases, comm, seconds)
            del cases
    arignote.print(report(rows, comm, as_json=as_json))


if __name__ == "__main__":
    main()
