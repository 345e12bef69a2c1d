"""Compare how long `arignote run` and torchrun take for a script with one training step.

python benchmarks/start_time.py [WORKERS] [--rounds N]
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click

SCRIPT = """\
import os
import torch
from torch import nn

model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torchrun = "TORCHELASTIC_RUN_ID" in os.environ
if torchrun:
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
else:
    import arignote

    arignote.attach(model, optimizer)
model(torch.randn(64, 64)).square().mean().backward()
optimizer.step()
if torchrun:
    del model
    torch.distributed.destroy_process_group()
"""


def seconds_of(command: list[str]) -> float:
    """Run `command` to its end, and return how long that took."""
    begun = time.perf_counter()
    subprocess.run(command, check=True, capture_output=True)
    return time.perf_counter() - begun


@click.command()
@click.argument("workers", default="2")
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
def main(workers: str, rounds: int) -> None:
    """Time both commands alternately, after a round that fills the caches."""
    commands = {
        "arignote run": ("arignote", "run", "-n", workers),
        "torchrun": ("torch.distributed.run", "--standalone", "--nproc-per-node", workers),
    }
    times: dict[str, list[float]] = {name: [] for name in commands}
    with TemporaryDirectory() as folder:
        script = Path(folder, "script.py")
        script.write_text(SCRIPT)
        for _ in range(1 + rounds):
            for name, command in commands.items():
                times[name].append(seconds_of([sys.executable, "-m", *command, str(script)]))
    click.echo("| launcher | median | range | / torchrun |\n|---|---|---|---|")
    for name, (_, *seconds) in times.items():
        ratio = median(a / b for a, b in zip(seconds, times["torchrun"][1:], strict=True))
        spread = f"{min(seconds):.2f} to {max(seconds):.2f} s"
        click.echo(f"| `{name}` | {median(seconds):.2f} s | {spread} | {ratio:.2f} |")


if __name__ == "__main__":
    main()
