"""Compare steps across hosts with those of DistributedDataParallel, and with no exchange at all.

    python benchmarks/across_hosts.py                         # the whole table
    python benchmarks/across_hosts.py cifar10-cnn:100mbit:4   # MODEL:LINK:HOSTS, one row

Each row runs on emulated hosts (`scripts/netlab`), with one worker on each. All methods train a
module of the zoo in the same loop, in turns, with batches of 16 and SGD with momentum.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from typing import Any

import click

BATCH_SIZE, ROUNDS, SECONDS = 16, 3, 12.0
ROWS = [
    *("cifar10-alexnet:100mbit:2", "cifar10-cnn:100mbit:2", "resnet18:100mbit:2"),
    *("gpt-nano:100mbit:2", "lstm:100mbit:2"),
    *("cifar10-alexnet:100mbit:4", "cifar10-cnn:100mbit:4"),
    *("cifar10-alexnet:1gbit:2", "alexnet:1gbit:2", "resnet18:1gbit:2"),
    *("gpt-nano:1gbit:2", "lstm:1gbit:2"),
]
METHODS = ("attach", "ddp", "ddp, fp16", "ddp, PowerSGD", "no exchange")
DATA = {"resnet18": "synthetic:3x32x32,10"}
"""Data other than a model's usual input; with these images, the link is the bottleneck."""


def training_step(name: str, method: str) -> Callable[[], int]:
    """Return a function that makes a step, and returns the bytes that `attach` has sent in it."""
    import numpy as np
    import torch
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    import arignote
    from arignote.config.registry import MODELS
    from arignote.data.base import open_data
    from arignote.tools.bench.stand_in import stand_in_data

    torch.manual_seed(0)
    model = MODELS.load(name)()
    model.dataset = open_data(DATA.get(name) or stand_in_data(name), "none")
    module = model.module = model.build()
    indices = np.arange(BATCH_SIZE) + arignote.rank() * BATCH_SIZE
    batch = model.dataset.train_batch(indices, seed=0, epoch=0)
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-4, momentum=0.9)
    replica = arignote.attach(module, optimizer) if method == "attach" else None
    if method.startswith("ddp"):
        # Over gloo, the PowerSGD hook needs all gradients in one bucket.
        cap = 1000 if method.endswith("PowerSGD") else None
        model.module = torch.nn.parallel.DistributedDataParallel(
            module, gradient_as_bucket_view=True, bucket_cap_mb=cap
        )
        if method.endswith("fp16"):
            model.module.register_comm_hook(None, default_hooks.fp16_compress_hook)
        elif cap:
            state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2)
            state.iter = 2  # Skip the steps without compression.
            model.module.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    def step() -> int:
        before = replica.recorder.wire_bytes if replica else 0
        optimizer.zero_grad()
        model.loss(batch).backward()
        optimizer.step()
        return replica.recorder.wire_bytes - before if replica else 0

    return step


def work(names: list[str], methods: list[str]) -> None:
    """Run as one worker; worker 0 prints a line of JSON for each model."""
    import arignote
    from arignote.session.process import process
    from arignote.tools.bench.harness import Case, gloo_group, measure

    comm = process().groups.workers
    with gloo_group(comm):
        for name in names:
            cases = [Case(method, training_step(name, method), peer=True) for method in methods]
            # DDP forms its final buckets in its second step, and the harness runs one more.
            for case in cases:
                case.run()
            rows = measure(name, cases, comm, SECONDS, least_rounds=ROUNDS)
            arignote.print(json.dumps({row.name: vars(row) for row in rows}))
            del cases


def cells(rows: dict[str, Any]) -> list[str]:
    """Return the times of a row, each with DDP's time over it, and the bytes that we send."""
    found = [
        f"{row['median_seconds'] * 1e3:,.0f}"
        + ("" if name == "ddp" else f" ({1 / row['ratios']['ddp']:.2f})")
        for name, row in rows.items()
    ]
    return [*found, f"{rows['attach']['sent_bytes'] / 1e6:.1f}"]


@click.command()
@click.argument("rows", nargs=-1)
@click.option("--without-hooks", is_flag=True, help="Leave out DDP's lossy hooks.")
@click.option("--as-worker", is_flag=True, hidden=True)
def main(rows: tuple[str, ...], without_hooks: bool, as_worker: bool) -> None:
    """Print the milliseconds of a step; in brackets, DDP's time divided by them."""
    methods = [method for method in METHODS if not (without_hooks and "," in method)]
    if as_worker:
        work(list(rows), methods)
        return
    headings = ["model", "link", "hosts", *methods, "attach sends, MB"]
    click.echo(f"| {' | '.join(headings)} |\n{'|---' * len(headings)}|")
    netlab = Path(__file__).parents[1] / "scripts/netlab"
    for (link, hosts), group in groupby((row.split(":") for row in rows or ROWS), lambda r: r[1:]):
        names = [name for name, _, _ in group]
        command = [sys.executable, str(netlab), hosts, link, "--", sys.executable, "-m", "arignote"]
        command += ["run", "--hosts", ",".join(f"h{host}:1" for host in range(int(hosts)))]
        command += ["--set=launch.threads=1", "--set=launch.bind=false", __file__, "--as-worker"]
        command += [*names, *["--without-hooks"] * without_hooks]
        out = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
        lines = [line for line in out.splitlines() if line.startswith("{")]
        for name, line in zip(names, lines, strict=True):
            click.echo(f"| {' | '.join([name, link, hosts, *cells(json.loads(line))])} |")


if __name__ == "__main__":
    main()
