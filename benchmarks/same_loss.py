"""Measure how much sooner two hosts at 1 Gbit/s reach the loss with which one machine ends.

    python benchmarks/same_loss.py DATA RESULTS

`second_machine.py` explains the arguments and what the study needs. Every run is whole, has the
schedule of its own length, and is timed from its launch. Two hosts make longer and longer runs,
until one ends with that loss, or takes longer than one machine.
"""

from __future__ import annotations

from pathlib import Path
from statistics import mean
from typing import NamedTuple

import click
from study import ALONE, DDP, FP16, POWERSGD, Result, Run, Study
from unchanged_script import echo_headings, echo_row

RESULTS = Path(__file__).parents[1] / "docs/benchmarks/same-loss.jsonl"
LENGTHS = (0.5, 0.55, 0.6, 0.7, 0.8, 1.0)
"""The steps of two hosts, as parts of one machine's. With the first, they take the same samples."""
METHODS = (DDP, FP16, POWERSGD, "bsp", "trickle")


class Task(NamedTuple):
    """One machine's run, and the learning rate of two hosts; `second_machine.py` tuned both."""

    title: str
    alone: Run
    rate: float


TASKS = (
    Task("distilgpt2", Run("distilgpt2", 80, 2, 2e-4, ALONE, workers=1), 2e-4),
    Task("distilgpt2, LoRA", Run("lora", 200, 1, 4e-3, ALONE, workers=1), 8e-3),
    Task("CNN", Run("cnn", 2000, 32, 0.01, ALONE, workers=1), 0.04),
    Task("small GPT", Run("gpt", 4000, 4, 4e-3, ALONE, workers=1), 4e-3),
)


class Whole(NamedTuple):
    """What a whole run has given."""

    steps: int
    seconds: float
    loss: float


def whole(study: Study, run: Run) -> Whole:
    """Return the result of a run that is timed to its end."""
    result: Result = study.result(run.but(timed_steps=run.steps, mbit=1000))
    return Whole(run.steps, result["times"][-1], mean(result["scores"]))


def last_run(study: Study, task: Task, method: str) -> Whole:
    """Return the first run that reaches one machine's loss, or with which the search ends."""
    alone = whole(study, task.alone)
    lengths = [round(length * alone.steps) for length in LENGTHS]
    if method in (FP16, "bsp"):
        # They compute nearly what DDP does, so they would fail where it has failed.
        lengths = lengths[lengths.index(last_run(study, task, DDP).steps) :]
    for steps in lengths:
        found = whole(study, task.alone.but(method=method, workers=2, steps=steps, rate=task.rate))
        if found.loss <= alone.loss or found.seconds > alone.seconds:
            break
    return found


def cell(found: Whole, alone: Whole) -> str:
    """Return how many times sooner a run has reached the loss, and in how many steps."""
    ratio = f"{alone.seconds / found.seconds:.2f}"
    return f"{ratio} ({found.steps:,})" if found.loss <= alone.loss else f"below {ratio}"


@click.command()
@click.argument("data", type=click.Path(path_type=Path, resolve_path=True))
@click.argument("results", type=click.Path(path_type=Path))
def main(data: Path, results: Path) -> None:
    """Print a row for each task."""
    study = Study(data, results)
    names = [f"`{method}`" if method.islower() else method for method in METHODS]
    echo_headings("task", "one machine: steps; s; loss", *names)
    for task in TASKS:
        alone = whole(study, task.alone)
        cells = [cell(last_run(study, task, method), alone) for method in METHODS]
        echo_row(task.title, f"{alone.steps:,}; {alone.seconds:.0f}; {alone.loss:.3f}", *cells)


if __name__ == "__main__":
    main()
