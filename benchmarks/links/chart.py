"""Plot each method's speedup against the communication-to-computation ratio."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from statistics import median

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from links import plan
from links.figures import GPU_RATIOS, Link, Results, links_of

_STYLES = {
    plan.DDP: ("#444444", "s"),
    plan.FP16: ("#999999", "D"),
    plan.POWERSGD: ("#b08a5a", "^"),
    plan.WARMED_UP: ("#dcc7a8", "^"),
    plan.QSGD: ("#2e9c6a", "v"),
    plan.TRICKLE: ("#d9730d", "x"),
    plan.STAYING: ("#7fb2ee", "o"),
    plan.AUTO: ("#1f6fd0", "o"),
}
_IN_OVERVIEW = plan.DDP, plan.FP16, plan.POWERSGD, plan.STAYING, plan.AUTO
_LABELS = {
    plan.DDP: "plain DDP",
    plan.FP16: "DDP + fp16 hook",
    plan.POWERSGD: "DDP + PowerSGD (rank 4)",
    plan.WARMED_UP: "PowerSGD with warm-up (calculated)",
    **{rule: f"Arignote (--rule {rule})" for rule in plan.RULES},
    plan.STAYING: "Arignote (--rule auto), script that cannot switch to trickle",
}
_X_LABEL = "communication-to-computation ratio R (time to send fp32 gradients / time per step)"
_Y_LABEL = "steady-state speedup of two hosts over one"
_NOTE = (
    "Emulated hosts on CPUs; startup is excluded. Lines show medians, and bars show ranges.\n"
    "Arignote's one-time tuning at the start of a run is also excluded."
)


def _draw_task(axes: Axes, links: list[Link], methods: Iterable[str] = _STYLES) -> None:
    ratios = [link.ratio for link in links]
    for method in methods:
        color, marker = _STYLES[method]
        rounds = [link.over(method) for link in links]
        label, width = _LABELS[method], 2.6 if method == plan.AUTO else 1.2
        medians = [median(one) for one in rounds]
        axes.plot(ratios, medians, color=color, marker=marker, ms=4, lw=width, label=label)
        axes.vlines(ratios, [*map(min, rounds)], [*map(max, rounds)], color, alpha=0.4)
    axes.axhline(1, color="black", lw=0.7, ls="--")
    axes.set(xscale="log")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.spines[["top", "right"]].set_visible(False)


def _mark_gpu_jobs(axes: Axes) -> None:
    for name, ratio in GPU_RATIOS.items():
        axes.plot(ratio, 0.88, marker="^", color="#555555", ms=5)
        axes.text(ratio, 0.78, name, rotation=25, ha="right", va="top", size=8)
    caption = "R of published GPU training jobs at 1 Gbit/s (calculated, not measured)"
    axes.text(0.5, 1.0, caption, transform=axes.transAxes, ha="center", size=8, style="italic")
    axes.set(ylim=(0, 1))
    axes.set_axis_off()


def draw(results: Results, path: Path) -> None:
    """Save the speedup chart of all methods. Do nothing if there are no results yet."""
    if not (links := links_of(results)):
        return
    figure = Figure(figsize=(9, 6), layout="constrained")
    axes, below = figure.subplots(2, sharex="col", height_ratios=(4, 1))
    _draw_task(axes, links)
    axes.tick_params(labelbottom=True)
    axes.set(xlabel=_X_LABEL, ylabel=_Y_LABEL, ylim=(0, None))
    _mark_gpu_jobs(below)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=3)
    figure.supxlabel(_NOTE, fontsize=9)
    figure.savefig(path, dpi=110)


def draw_overview(results: Results, path: Path) -> None:
    """Save the README's chart, which compares `auto` with PyTorch's methods on the GPT task."""
    if not (links := links_of(results)):
        return
    figure = Figure(figsize=(8, 4.8), layout="constrained")
    axes = figure.subplots()
    _draw_task(axes, links, _IN_OVERVIEW)
    directions = "\N{LEFTWARDS ARROW} faster network", "slower network \N{RIGHTWARDS ARROW}"
    axes.set_title(directions[0], loc="left", size=9)
    axes.set_title(directions[1], loc="right", size=9)
    axes.set_title("Training throughput of a small GPT", size=11)
    axes.set(xlabel=_X_LABEL, ylabel=_Y_LABEL, ylim=(0, None))
    axes.text(0.01, 0.96, "one host", transform=axes.get_yaxis_transform(), va="top", size=9)
    figure.legend(loc="outside upper center", ncols=2, frameon=False, fontsize=9)
    figure.supxlabel(_NOTE, fontsize=8, color="#555555")
    figure.savefig(path, dpi=110)
