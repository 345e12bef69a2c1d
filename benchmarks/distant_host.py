"""Measure the overhead of the ssh tunnel and of Lightning on two emulated hosts 50 ms apart.

    python benchmarks/distant_host.py [--rounds N] [--results FILE] [tunnel] [lightning]

As in many_hosts.py, steps sleep instead of computing, and the communication-to-computation ratio is
1. The rows of a table are measured in interleaved rounds. The step time is the mean over a loop's
last steps, and each cell shows the median and range over the rounds.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from statistics import median

import click
from many_hosts import Run, measure
from unchanged_script import echo_headings, echo_row

Steps = dict[str, list[float]]
"""The step time of each round in seconds, by table row."""


def time_loops(run: Run, loops: list[str], settling: int, timed: int) -> Steps:
    arguments = ["sleeping_turns.py", str(run.seconds), str(settling + timed), *loops]
    steps = defaultdict(list)
    for loop, ends in zip(loops, measure(run, arguments)["ends"], strict=True):
        steps[loop].append((ends[-1] - ends[-1 - timed]) / timed)
    return steps


def tunnel(rounds: int) -> tuple[Steps, Steps]:
    """Return the step times with and without the ssh tunnel, and the sleep-only baseline."""
    seconds = 0.075
    steps = defaultdict(list)
    for _ in range(rounds):
        for way, loops in (("direct", ["plain"]), ("ssh", ["plain", "our backend"])):
            run = Run(2, 1, seconds, way, "qsgd:bits=8")
            for loop, found in time_loops(run, loops, 12, 60).items():
                steps[f"{way}, {loop}"] += found
    return steps, {row: [seconds] for row in steps}


def lightning(rounds: int) -> tuple[Steps, Steps]:
    """Return the step times of plain and Lightning loops on two hosts and on one host."""
    loops = ["plain", "Lightning", "Lightning with its broadcast"]
    steps = time_loops(Run(2, 1, 0.2, "direct", "trickle"), loops * rounds, 20, 30)
    alone = time_loops(Run(1, 1, 0.2, "near", "DDP"), loops[:2] * rounds, 3, 12)
    return steps, alone | {loops[2]: alone[loops[1]]}


def cell(values: list[float], digits: int) -> str:
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def echo_table(name: str, steps: Steps, alone: Steps) -> None:
    speeds = {row: [2 * median(alone[row]) / step for step in steps[row]] for row in steps}
    first = next(iter(speeds.values()))
    echo_headings(name, "step, ms", "speed", "over the first row")
    for row, own in speeds.items():
        ratios = [speed / base for speed, base in zip(own, first, strict=True)]
        echo_row(row, cell([1e3 * step for step in steps[row]], 0), cell(own, 2), cell(ratios, 3))


TABLES = {"tunnel": tunnel, "lightning": lightning}


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(TABLES)))
@click.option("--rounds", default=5, type=click.IntRange(1))
@click.option("--results", type=Path, help="Append the steps of all rounds to this file.")
def main(names: tuple[str, ...], rounds: int, results: Path | None) -> None:
    for name in names or TABLES:
        steps, alone = TABLES[name](rounds)
        echo_table(name, steps, alone)
        if results is not None:
            with results.open("a") as file:
                file.write(json.dumps({"table": name, "steps": steps, "alone": alone}) + "\n")


if __name__ == "__main__":
    main()
