"""Compare the memory of a run of four workers with that of four processes of plain PyTorch.

python benchmarks/memory.py
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

import click
import psutil

from arignote.recorder.events import read_events

WORKERS, SAMPLES = 4, 20
PLAIN = """\
import itertools, pathlib, sys, torch
from torch import nn

torch.set_num_threads(1)
widths = itertools.pairwise((3072, 4096, 4096, 4096, 2048, 1024, 10))
model = nn.Sequential(*(layer for w in widths for layer in (nn.Linear(*w), nn.ReLU())))[:-1]
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
while True:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(torch.randn(16, 3072)), torch.arange(16) % 10).backward()
    optimizer.step()
    pathlib.Path(sys.argv[1]).touch()
"""


def used_bytes() -> int:
    """The PSS of all descendants, and the copies of the state, which none of them maps."""
    total, copies = 0, {}
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error, OSError):
            total += process.memory_full_info().pss
            for file in Path(f"/proc/{process.pid}/fd").iterdir():
                if file.readlink().name.removeprefix("memfd:arignote-")[:1].isdecimal():
                    copies[file.stat().st_ino] = file.stat().st_size
    return total + sum(copies.values())


def megabytes(commands: Sequence[Sequence[str]], ready: Callable[[], bool]) -> float:
    """Run Python with each of `commands`; return their mean total MB once `ready()` is true."""
    processes = [
        subprocess.Popen([sys.executable, *c], stdout=subprocess.DEVNULL) for c in commands
    ]
    try:
        samples: list[int] = []
        while len(samples) < SAMPLES:
            if any(process.poll() is not None for process in processes):
                sys.exit("a process has ended early")
            samples += [used_bytes()] if ready() else []
            time.sleep(0.1)
        return mean(samples) / 1e6
    finally:
        for process in processes:
            process.terminate()
            process.wait()


def of_run(out: Path, *options: str) -> float:
    """The megabytes of a run after its second copy of the state."""
    command = ["-m", "arignote", "train", "mlp-56m", f"-n{WORKERS}", "--epochs=99", f"--out={out}"]
    # Hardly any data, since the plain script has none.
    command += ["--data=synthetic:3x32x32,10,train=256,validation=8"]
    command += ["--set=checkpoint.every_epochs=0", "--set=train.validate_every_epochs=0"]
    return megabytes(
        [[*command, *options]],
        lambda: any(event.get("step", 0) > 12 for event in read_events(out)),
    )


@click.command()
def main() -> None:
    """Print the three results."""
    with TemporaryDirectory() as name:
        marks = [Path(name, str(number)) for number in range(WORKERS)]
        commands = [["-c", PLAIN, str(mark)] for mark in marks]
        plain = megabytes(commands, lambda: all(mark.exists() for mark in marks))
        sys.stdout.write("| | MB | / plain PyTorch |\n|---|---|---|\n")
        for label, used in {
            "four processes of plain PyTorch": plain,
            "`arignote train --restarts 0`": of_run(Path(name, "without"), "--restarts=0"),
            "`arignote train`, with the copy for recovery": of_run(Path(name, "with")),
        }.items():
            sys.stdout.write(f"| {label} | {used:,.0f} | {used / plain:.2f} |\n")


if __name__ == "__main__":
    main()
