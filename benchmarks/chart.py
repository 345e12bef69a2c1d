"""Draw the README's chart from the raw results of `second_machine.py`.

python benchmarks/chart.py
"""

from __future__ import annotations

from pathlib import Path
from statistics import median

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from second_machine import TASKS, Task, one_machine, rival_step, step_seconds
from study import ALONE, DDP, MBIT, POWERSGD, Study

RESULTS = Path(__file__).parents[1] / "docs/benchmarks/second-machine.jsonl"
COLORS = {ALONE: "#8a8f98", "trickle": "#1f6fd0"}
WIDTH = 4
"""A panel ends at this multiple of one machine's time."""


def draw_bar(axes: Axes, name: str, minutes: list[float], *, is_bound: bool = False) -> None:
    """Draw the median and the range. A bar that leaves the panel has its label inside."""
    middle = median(minutes)
    color = COLORS.get(name, "#d5d8dd")
    axes.barh(name, middle, color=color, edgecolor="white", hatch="//" if is_bound else None)
    label = f"{middle:,.0f}" if middle >= 10 else f"{middle:.1f}"
    if is_bound:
        label = f"at least {label}"
    if len(minutes) > 1:
        axes.plot([min(minutes), max(minutes)], [name, name], "k|-", linewidth=1)
    _, end = axes.get_xlim()
    if middle > end:
        axes.text(end, name, f"{label} → ", ha="right", va="center")
    else:
        axes.text(max(minutes), name, f" {label}", va="center")


def draw_task(axes: Axes, study: Study, task: Task) -> None:
    """Draw one idle machine, DDP, the fastest other method and `trickle`."""
    steps = task.run.steps
    alone = one_machine(task.run)
    minutes = [seconds * alone.steps / 60 for seconds in step_seconds(study, task, alone)]
    axes.set(title=f"{task.title}, {steps:,} steps", xlim=(0, WIDTH * median(minutes)))
    draw_bar(axes, ALONE, minutes)
    fastest = min(POWERSGD, *task.rivals, key=lambda method: rival_step(study, task, method))
    for method in DDP, fastest:
        seconds, is_bound = rival_step(study, task, method)
        draw_bar(axes, method.partition(":")[0], [seconds * steps / 60], is_bound=is_bound)
    turns = step_seconds(study, task, task.run.but(method="trickle"))
    draw_bar(axes, "trickle", [seconds * steps / 60 for seconds in turns])
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)


def main() -> None:
    """Write the chart, with one panel for each task."""
    study = Study(Path(), RESULTS)
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    for axes, task in zip(figure.subplots(2, 2).flat, TASKS, strict=True):
        draw_task(axes, study, task)
    label = f"Minutes for the same samples, on one machine or on two hosts at {MBIT} Mbit/s"
    figure.supxlabel(label, fontsize=11)
    figure.savefig(RESULTS.with_suffix(".png"), dpi=110)


if __name__ == "__main__":
    main()
