"""Measure how much sooner two hosts on a slow link finish the same samples, and with what quality.

    python benchmarks/second_machine.py DATA RESULTS [TABLE...]

DATA is the folder that `four_tasks.py` describes. The file RESULTS keeps the raw result of each
run, so an interrupted study goes on where it was. The study needs root (`scripts/netlab`),
transformers and peft. Times come from the wall clock on two emulated hosts, and are not corrected.
The quality comes from one host, with fixed options for `trickle`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

import click
import numpy as np
from study import ALONE, BESIDE_COPY, DDP, MBIT, POWERSGD, Result, Run, Study
from unchanged_script import echo_headings, echo_row

SEEDS = (0, 1)
TUNING_SEED = 9
TURNS = range(3)
_LONGEST_SECONDS = 20
"""If the weights need the link for longer, methods that send them whole are not timed."""


@dataclass(frozen=True)
class Task:
    """A task of `four_tasks.py`."""

    title: str
    run: Run
    """DDP's run, with the learning rate at which the tuning begins."""
    stretch: int
    """The steps that are timed in one turn."""
    trickle: str
    """The options for the quality, which should be those that the timed runs choose."""
    rivals: tuple[str, ...] = ()
    """Our other rules for slow links, with the options that they advise for this length."""
    alone: Run | None = None
    """The run of one machine, if it does not have a worker's batch."""


def _rivals(period: int, sparse_period: int) -> tuple[str, ...]:
    outer = f"period={period},outer_momentum=0.5"
    return f"diloco:{outer}", f"streaming-diloco:{outer}", f"sparseloco:period={sparse_period}"


FULL = Task("distilgpt2", Run("distilgpt2", 200, 2, 2e-4), 8, "one_in=42,delay=2", _rivals(10, 4))
LORA = Task("distilgpt2, LoRA", Run("lora", 200, 1, 4e-3), 16, "one_in=15,delay=1", _rivals(10, 4))
CNN = Task("CNN", Run("cnn", 2000, 32, 0.04), 160, "one_in=15,delay=2", _rivals(20, 5))
GPT = Task("small GPT", Run("gpt", 3000, 4, 4e-3), 300, "one_in=15,delay=3", _rivals(30, 7))
TASKS = FULL, LORA, CNN, GPT
FOUR_SENDERS = "trickle:one_in=10,delay=1", "trickle:one_in=63,delay=3"
"""Calculated for 82 M weights on GPUs, 1 Gbit/s and steps of 0.5 s; and for this GPT and link."""
UNLIKE = Task(
    "LoRA, unlike hosts",
    Run("lora", 40, 6, 4e-3, tokens=32, parts=8, shares="2,1"),
    6,
    LORA.trickle,
    alone=Run("lora", 40, 12, 4e-3, ALONE, workers=1, tokens=32),
)


def one_machine(run: Run) -> Run:
    """Return the run in which one worker takes the same samples, in more steps."""
    return run.but(method=ALONE, workers=1, steps=run.steps * run.workers)


def results_of(study: Study, runs: list[Run]) -> list[Result]:
    """Return the results of runs of one kind, which use both cores."""
    if runs[0].method == DDP and runs[0].task != "cnn":
        # Without batch norm, one process with the whole batch computes the same, and sooner.
        runs = [run.but(workers=1, batch=run.batch * run.workers) for run in runs]
    with ThreadPoolExecutor(2 if runs[0].workers == 1 else 1) as pool:
        return list(pool.map(study.result, runs))


def best_of(study: Study, runs: list[Run]) -> Run:
    """Return the run with the highest accuracy or the lowest loss."""
    scores = [mean(result["scores"]) for result in results_of(study, runs)]
    best = max if runs[0].task == "cnn" else min
    return runs[scores.index(best(scores))]


def tuned(study: Study, run: Run) -> Run:
    """Return `run` with a rate that beats its half and its double in a tenth of the steps."""
    short = run.but(steps=run.steps // 10, seed=TUNING_SEED, parts=4)
    while True:
        best = best_of(study, [short.but(rate=short.rate * factor) for factor in (1, 0.5, 2)])
        if best == short:
            return run.but(rate=best.rate)
        short = best


def by_seed(study: Study, run: Run) -> list[Result]:
    """Return the results of all seeds."""
    return results_of(study, [run.but(seed=seed) for seed in SEEDS])


def quality(study: Study, run: Run, ddp: Run) -> list[str]:
    """Return the cells with the score of each seed, and with their distance from DDP's."""
    own = np.array([result["scores"] for result in by_seed(study, run)])
    theirs = np.array([result["scores"] for result in by_seed(study, ddp)])
    # Both sides are scored on the same parts, whose differences give the validation's error.
    differences = (own - theirs).mean(0)
    scores = ", ".join(f"{score:.0f} %" for score in own.mean(1))
    unit = "points"
    if run.task != "cnn":
        differences *= 100 / theirs.mean()
        scores = ", ".join(f"{score:.2f}" for score in own.mean(1))
        unit = "%"
    error = differences.std(ddof=1) / len(differences) ** 0.5
    return [scores, f"{differences.mean():+.1f} ± {error:.1g} {unit}"]


def stretch(study: Study, run: Run, steps: int, turn: int = 0) -> tuple[float, Result]:
    """Return the mean seconds of so many steps after the warm-up, and the raw result."""
    # In its first steps, `trickle` measures the link, and does not yet wait for messages.
    warm_up = 6 if run.method == "trickle" else 2
    result = study.result(run.but(timed_steps=warm_up + steps, seed=turn))
    return (result["times"][-1] - result["times"][warm_up]) / steps, result


def whole_seconds(step: float, result: Result) -> float:
    """Return how long a timed run takes with its start, if its other steps take `step` seconds."""
    return result["times"][-1] + step * (result["run"]["steps"] - result["run"]["timed_steps"])


def with_range(values: Iterable[float], form: str) -> str:
    """Return the median, and the range in brackets."""
    ordered = sorted(values)
    return f"{median(ordered):{form}} ({ordered[0]:{form}} to {ordered[-1]:{form}})"


def echo_speed(study: Study) -> None:
    """Print how much sooner `trickle` finishes; the three sides take turns."""
    sooner = f"sooner than {BESIDE_COPY}", "than an idle one", "the same with the start"
    steps = "step, ms: two hosts, beside a copy, idle"
    starts = "before the first step, s: two hosts, idle", "warm-up, s"
    echo_headings("task", *sooner, steps, *starts, "chosen")
    for task in (*TASKS, UNLIKE):
        alone = task.alone or one_machine(task.run)
        sides = task.run.but(method="trickle"), alone.but(method=BESIDE_COPY), alone
        turns = [[stretch(study, run, task.stretch, turn) for run in sides] for turn in TURNS]
        seconds = np.array([[step for step, _ in turn] for turn in turns])
        ratios = seconds[:, 1:] * alone.steps / (seconds[:, :1] * task.run.steps)
        with_start = median(whole_seconds(*turn[2]) / whole_seconds(*turn[0]) for turn in turns)
        of_hosts = [turn[0][1] for turn in turns]
        begun = [median(turn[side][1]["times"][0] for turn in turns) for side in (0, 2)]
        # This is what the first steps take beyond ordinary ones.
        warm_up = median(
            result["times"][-1] - result["times"][0] - step * result["run"]["timed_steps"]
            for result, step in zip(of_hosts, seconds[:, 0], strict=True)
        )
        chosen = sorted({result["choices"][-1].partition(":")[2] for result in of_hosts})
        echo_row(
            task.title,
            *(with_range(column, ".2f") for column in ratios.T),
            f"{with_start:.2f}",
            "; ".join(f"{1e3 * step:,.0f}" for step in np.median(seconds, 0)),
            "; ".join(f"{moment:.0f}" for moment in begun),
            f"{warm_up:.0f}",
            ", ".join(f"`{options}`" for options in chosen),
        )


def echo_quality(study: Study) -> None:
    """Print the quality of DDP, of `trickle` and of one machine."""
    echo_headings("task", "method", "rate", "loss or accuracy by seed", "beside DDP")
    for task in TASKS:
        ddp = tuned(study, task.run)
        echo_row(task.title, DDP, f"{ddp.rate:g}", quality(study, ddp, ddp)[0], "")
        for run in ddp.but(method=f"trickle:{task.trickle}"), tuned(study, one_machine(task.run)):
            echo_row("", name_of(run), f"{run.rate:g}", *quality(study, run, ddp))


def name_of(run: Run) -> str:
    """Return the method in Markdown."""
    return f"`{run.method}`" if ":" in run.method else run.method


def step_seconds(study: Study, task: Task, run: Run) -> list[float]:
    """Return the mean step of each turn."""
    return [stretch(study, run, task.stretch, turn)[0] for turn in TURNS]


def rival_step(study: Study, task: Task, method: str) -> tuple[float, bool]:
    """Return the seconds of a step in one stretch, and whether that is only the link's time."""
    _, alone = stretch(study, one_machine(task.run), task.stretch)
    line_seconds = 32e-6 * alone["weights"] / MBIT
    found = re.search(r"period=(\d+)", method)
    period = int(found[1]) if found else 1
    if line_seconds > _LONGEST_SECONDS and (method == DDP or "diloco" in method):
        return line_seconds / period, True
    rounds = 4
    if found and task in (FULL, LORA):
        rounds = 2
    return stretch(study, task.run.but(method=method), rounds * period)[0], False


def echo_rival_speeds(study: Study) -> None:
    """Print how much sooner than one machine beside a copy the other methods finish."""
    echo_headings("task", DDP, POWERSGD, *(f"`{rule.partition(':')[0]}`" for rule in GPT.rivals))
    for task in TASKS:
        alone = one_machine(task.run).but(method=BESIDE_COPY)
        two_steps = 2 * median(step_seconds(study, task, alone))
        cells = []
        for method in DDP, POWERSGD, *task.rivals:
            seconds, is_bound = rival_step(study, task, method)
            cells.append(f"{'at most ' if is_bound else ''}{two_steps / seconds:.2f}")
        echo_row(task.title, *cells)


def echo_rivals(study: Study) -> None:
    """Print the quality of PowerSGD, and of our other rule that is best with the first seed."""
    echo_headings("task", "method", "loss or accuracy by seed", "beside DDP")
    for task in CNN, GPT:
        ddp = tuned(study, task.run)
        best = best_of(study, [ddp.but(method=rule) for rule in task.rivals])
        for run in ddp.but(method=POWERSGD), best:
            echo_row(task.title, name_of(run), *quality(study, run, ddp))


def echo_limit(study: Study) -> None:
    """Print the small GPT's loss with sparser messages, and with four senders."""
    echo_headings("workers", "method", "loss by seed", "beside DDP")
    ddp = tuned(study, GPT.run)
    runs = [ddp.but(method=f"trickle:one_in={one_in},delay=2") for one_in in (127, 508, 2032)]
    # If two workers end no better than this, the second one has added nothing.
    runs.append(tuned(study, one_machine(GPT.run)).but(steps=ddp.steps))
    for run in runs:
        echo_row(str(run.workers), name_of(run), *quality(study, run, ddp))
    ddp = tuned(study, GPT.run.but(workers=4))
    for run in (ddp.but(method=rule) for rule in FOUR_SENDERS):
        echo_row("4", name_of(run), *quality(study, run, ddp))


def echo_unlike(study: Study) -> None:
    """Print the quality with shares."""
    ddp = UNLIKE.run.but(shares="")
    run = UNLIKE.run.but(method=f"trickle:{UNLIKE.trickle}")
    echo_headings("method", "loss by seed", "beside DDP")
    echo_row(DDP, quality(study, ddp, ddp)[0], "")
    echo_row(name_of(run), *quality(study, run, ddp))


TABLES = {
    "speed": echo_speed,
    "rival-speeds": echo_rival_speeds,
    "quality": echo_quality,
    "rivals": echo_rivals,
    "limit": echo_limit,
    "unlike": echo_unlike,
}


@click.command()
@click.argument("data", type=click.Path(path_type=Path, resolve_path=True))
@click.argument("results", type=click.Path(path_type=Path))
@click.argument("tables", nargs=-1, type=click.Choice(list(TABLES)))
def main(data: Path, results: Path, tables: tuple[str, ...]) -> None:
    """Print the named tables, or all of them."""
    for name in tables or TABLES:
        TABLES[name](Study(data, results))
        click.echo()


if __name__ == "__main__":
    main()
