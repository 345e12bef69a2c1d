"""Measure the overhead of logical (virtual) workers, and their speedup on unequal machines.

arignote run -n 2 benchmarks/logical_workers.py
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import torch

import arignote
from arignote.recorder.summary import markdown_table
from arignote.session.process import process
from arignote.tools.bench.harness import Case, gloo_group, measure
from arignote.tools.doctor.self_test_worker import trainer_for

BATCH = 32
SETTINGS = {
    "run.data": "synthetic:3x32x32,10,train=4096,validation=16",
    "train.batch_size": BATCH,
    "train.augment": "none",
    "train.on_nan": "continue",
    "optimizer.learning_rate": 1e-5,
    "loading.loaders": 0,
}


def slowed(work: Callable[..., Any], is_slow: bool) -> Callable[..., Any]:
    """Return `work`, wrapped to take twice as long if `is_slow` is true."""

    def twice_as_long(*arguments: Any) -> Any:
        begun = time.perf_counter()
        result = work(*arguments)
        time.sleep(time.perf_counter() - begun)
        return result

    return twice_as_long if is_slow else work


def trainer(model: str, logical: int, folder: Path) -> Any:
    """Return an initialized trainer for `model` with `logical` logical workers."""
    given = SETTINGS | {"run.model": model, "train.logical_workers": logical}
    built = trainer_for(given, process().groups, folder)
    built.begin()
    return built


def ours(name: str, built: Any, *, is_slow: bool = False) -> Case:
    """Return a benchmark case that runs one step of `arignote train`."""
    built.task.train = slowed(built.task.train, is_slow)
    return Case(name, lambda: built._train(0, arignote.rank()), peer=name == "plain")


def accumulated(name: str, task: Any, pieces: int, *, is_slow: bool = False) -> Case:
    """Return a benchmark case that accumulates `pieces` gradients, with `attach` or DDP."""
    module = task.model.build()
    optimizer = task.model.optimizer(module.parameters())
    wrapper: Any = (
        torch.nn.parallel.DistributedDataParallel(module)
        if name == "ddp"
        else arignote.attach(module, optimizer)
    )
    forward, indices = wrapper if name == "ddp" else module, task.sampler.order(0)[:BATCH]

    def piece() -> None:
        inputs, targets = task.transform(task.dataset.train_batch(indices, seed=0, epoch=0))
        torch.autograd.backward(torch.nn.functional.cross_entropy(forward(inputs), targets))

    def step() -> None:
        optimizer.zero_grad()
        seconds = 0.0
        for number in range(pieces):
            begun, is_last = time.perf_counter(), number == pieces - 1
            # The last piece also waits for the exchange, so it is slowed by the one before it.
            time.sleep(seconds if is_slow and is_last else 0)
            with nullcontext() if is_last else wrapper.no_sync():
                slowed(piece, is_slow and not is_last)()
            seconds = (time.perf_counter() - begun) / 2
        optimizer.step()

    return Case(name, step, peer=True)


def cases_of(row: str, model: str, folder: Path) -> list[Case]:
    """Return the benchmark cases for a table row: logical workers and their baseline."""
    plain, is_slow = trainer(model, 0, folder), arignote.rank() == 1
    if row == "n = K = 2":
        return [ours("logical", trainer(model, 2, folder)), ours("plain", plain)]
    if row == "n = 2, K = 8":
        return [ours("logical", trainer(model, 8, folder)), accumulated("attach", plain.task, 4)]
    logical = ours("logical", trainer(model, 6, folder), is_slow=is_slow)
    for _ in range(8):  # They move after five steps.
        logical.run()
    return [logical, accumulated("ddp", plain.task, 3, is_slow=is_slow)]


@click.command()
@click.option("--seconds", default=10.0, show_default=True, help="For each row.")
def main(seconds: float) -> None:
    """Compare step times with logical workers against a baseline, in interleaved runs."""
    comm = process().groups.workers
    table = [["workers", "model", "step, ms", "peer", "its step, ms", "ours / peer's"]]
    with gloo_group(comm), TemporaryDirectory() as folder:
        for row in ("n = K = 2", "n = 2, K = 8", "n = 2, K = 6, one at half speed"):
            for model in ("cifar10-cnn", "cifar10-alexnet"):
                rows = measure(row, cases_of(row, model, Path(folder)), comm, seconds)
                logical, peer = ([one.name, f"{one.median_seconds * 1e3:.1f}"] for one in rows)
                ratio = rows[0].median_seconds / rows[1].median_seconds
                table.append([row, model, logical[1], *peer, f"{ratio:.2f}"])
    arignote.print(markdown_table(table))


if __name__ == "__main__":
    main()
