"""Draw the README's chart from the measured table of `second_machine.py` in the benchmark pages.

python benchmarks/chart.py
"""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

PAGE = Path(__file__).parents[1] / "docs/benchmarks/across-hosts.md"
CHART = PAGE.with_name("second-machine.png")
COLORS = {"DDP": "#8a8f98", "trickle": "#1f6fd0"}


def read_speeds() -> dict[str, dict[str, dict[str, str]]]:
    """Return the cells with the speeds of both methods, by link, task and method."""
    table = PAGE.read_text().partition("<!-- measured: second-machine -->")[2]
    lines = table[table.index("| task") :].partition("\n\n")[0].splitlines()
    headings, _, *rows = ([cell.strip() for cell in line[1:-1].split("|")] for line in lines)
    speeds: dict[str, dict[str, dict[str, str]]] = {}
    task = ""
    for row in rows:
        task = row[0].partition(", rate")[0] or task
        method = row[1].strip("`").partition(":")[0]
        for heading, cell in zip(headings, row, strict=True):
            if heading.startswith("speed") and method in COLORS and cell:
                link = heading.removeprefix("speed, ")
                speeds.setdefault(link, {}).setdefault(task, {})[method] = cell
    return speeds


def main() -> None:
    """Write the chart, with one panel for each link."""
    speeds = read_speeds()
    figure = Figure(figsize=(8, 2.9), layout="constrained")
    panels = figure.subplots(1, len(speeds), sharey=True)
    for axes, (link, tasks) in zip(panels, speeds.items(), strict=True):
        for offset, (method, color) in zip((-0.2, 0.2), COLORS.items(), strict=True):
            cells = [methods[method] for methods in tasks.values()]
            values = [float(cell.removeprefix("≤ ")) for cell in cells]
            places = [number + offset for number in range(len(tasks))]
            bars = axes.barh(places, values, 0.38, color=color, label=method)
            axes.bar_label(bars, cells, padding=3, fontsize=9)
        axes.axvline(1, color="black", linewidth=0.8, linestyle="--", label="one machine")
        axes.set(title=f"Two hosts at {link}", xlim=(0, 2.25), xticks=(0, 1, 2))
        axes.set_yticks(range(len(tasks)), list(tasks))
        axes.set_xlabel("samples a second, over one machine")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].invert_yaxis()
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right", frameon=False)
    figure.savefig(CHART, dpi=110)


if __name__ == "__main__":
    main()
