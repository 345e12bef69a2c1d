"""Compare the backend "arignote" of torch.distributed with gloo.

arignote run -n 2 benchmarks/process_group.py [all_reduce] [ddp]
"""

from __future__ import annotations

import gc
import sys
from functools import partial
from itertools import pairwise
from typing import Any

import click
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn import Linear, ReLU, Sequential
from torch.nn.parallel import DistributedDataParallel

from arignote.session.process import process
from arignote.tools.bench.harness import Case, Row, measure, report

SMALL, LARGE = (16, 256, 1024), (25_000_000, 60_000_000)
REPEATS = 100
"""Allreduces of a small tensor in one measured run."""
LAYERS = ([1024, 3200, 3200, 3200, 512], [2048, 5000, 5000, 4500, 512])
"""Widths of networks with 25 and 60 million parameters."""


def step(model: Any, optimizer: torch.optim.Optimizer, batch: torch.Tensor) -> None:
    """One step of training."""
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()


def repeat(tensor: torch.Tensor, group: Any, times: int) -> None:
    """Sum `tensor` over all workers, `times` times."""
    for _ in range(times):
        dist.all_reduce(tensor, group=group)


def read_and_write(tensor: torch.Tensor) -> None:
    """Read and write `tensor` once, which is a lower bound for an in-place all-reduce."""
    tensor.neg_()


def all_reduce(groups: dict[str, Any], seconds: float) -> list[Row]:
    """Time all-reduces of several sizes, with one in-place read and write as the lower bound."""
    comm, found = process().groups.workers, []
    for elements in SMALL + LARGE:
        times = REPEATS if elements in SMALL else 1
        tensor = torch.zeros(elements)
        cases = [
            Case(name, partial(repeat, tensor, group, times), peer=name == "gloo")
            for name, group in groups.items()
        ]
        if elements in LARGE:
            cases.append(Case("read and write", partial(read_and_write, tensor)))
        title = f"{times} calls of {4 * elements} bytes" if times > 1 else f"{elements:,} elements"
        found += measure(title, cases, comm, seconds)
    return found


def ddp(groups: dict[str, Any], seconds: float) -> list[Row]:
    """Time DDP steps on each backend, with a no-op communication hook as the lower bound."""
    comm, found = process().groups.workers, []
    for widths in LAYERS:
        cases, models = [], {}
        for name in (*groups, "no exchange"):
            torch.manual_seed(0)
            layers = [Sequential(Linear(*pair), ReLU()) for pair in pairwise(widths)]
            model = DistributedDataParallel(Sequential(*layers), process_group=groups.get(name))
            if name not in groups:
                model.register_comm_hook(None, noop_hook)
            models[name] = list(model.parameters())
            optimizer = torch.optim.SGD(models[name], lr=0.01)
            torch.manual_seed(comm.rank)
            run = partial(step, model, optimizer, torch.randn(16, widths[0]))
            cases.append(Case(name, run, peer=name == "gloo", samples=16))
        elements = sum(parameter.numel() for parameter in models["gloo"])
        found += measure(f"DDP, {elements / 1e6:.0f} M parameters", cases, comm, seconds)
        if not all(map(torch.equal, models["gloo"], models["arignote"], strict=False)):
            raise RuntimeError("the weights differ between the backends")
    return found


PARTS = {"all_reduce": all_reduce, "ddp": ddp}


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
@click.option("--seconds", default=12.0, show_default=True, help="For each size or model.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def main(parts: tuple[str, ...], seconds: float, as_json: bool) -> None:
    """Time all-reduces and steps of DDP over both backends."""
    dist.init_process_group("arignote", "mpi://")
    both = {"arignote": dist.group.WORLD, "gloo": dist.new_group(backend="gloo")}
    rows = [row for name in parts or PARTS for row in PARTS[name](both, seconds)]
    text = report(rows, process().groups.workers, as_json=as_json)
    if dist.get_rank() == 0:
        sys.stdout.write(f"{text}\n")
    gc.collect()  # The reducers of DDP must be destroyed before their groups.
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
