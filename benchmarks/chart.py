"""Draw the README's chart from the raw results of `same_loss.py`.

python benchmarks/chart.py
"""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from same_loss import METHODS, RESULTS, TASKS, Task, last_run, whole
from study import ALONE, Study

COLORS = {ALONE: "#8a8f98", "trickle": "#1f6fd0"}


def draw_task(axes: Axes, study: Study, task: Task) -> None:
    """Draw a bar for each method, which is hatched if its run has not reached the loss."""
    alone = whole(study, task.alone)
    runs = {ALONE: alone} | {method: last_run(study, task, method) for method in METHODS}
    for name, run in runs.items():
        is_bound = run.loss > alone.loss
        color = COLORS.get(name, "#d5d8dd")
        axes.barh(name, run.seconds, color=color, edgecolor="white", hatch="//" * is_bound)
        axes.text(run.seconds, name, f" {'> ' * is_bound}{run.seconds:.0f}", va="center")
    axes.set(title=task.title, xlim=(0, 1.2 * max(run.seconds for run in runs.values())))
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)


def main() -> None:
    """Write the chart, with one panel for each task."""
    study = Study(None, RESULTS)
    figure = Figure(figsize=(8, 4.4), layout="constrained")
    for axes, task in zip(figure.subplots(2, 2).flat, TASKS, strict=True):
        draw_task(axes, study, task)
    label = "Seconds from the launch to one machine's final loss; two emulated hosts at 1 Gbit/s"
    figure.supxlabel(label, fontsize=11)
    figure.savefig(RESULTS.with_suffix(".png"), dpi=110)


if __name__ == "__main__":
    main()
