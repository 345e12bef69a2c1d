"""Build the chart data for HTML reports, downsampled to keep the page small."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any

from arignote.formats.events import metric_field
from arignote.recorder.phases import PHASES
from arignote.tools.views.history import Event, History
from arignote.tools.views.series import Series

_POINTS = 12_000
"""The maximum number of step records on a page. Beyond it, `thinned` selects which to keep."""
_ENOUGH_STEPS = 100
"""With fewer step records, the training loss is plotted per epoch instead of as a running mean."""
_SPEED = " speed"
"""The key of the speed chart. The leading space keeps it distinct from metric names."""
_LEFT_OUT = ("error", "error_top5")
"""Metrics that get no chart, because the accuracy chart shows the same information."""


def chart_data(histories: Sequence[History]) -> dict[str, Any]:
    """Return the data for all charts of the given runs as a JSON-serializable dict.

    Each entry of `runs` has a name, the time per phase of each epoch (`phases`), and the
    x-coordinates of its steps, epochs and validations (`tables`). Each series in `charts` names the
    table that holds its x-coordinates.
    """
    runs = []
    charts: dict[str, dict[str, Any]] = {
        "loss": {"title": "Loss", "format": "number", "series": []},
        _SPEED: {
            "title": f"{histories[0].sample_name.capitalize()} per second",
            "format": "number",
            "series": [],
        },
        "learning_rate": {"title": "Learning rate", "format": "number", "series": []},
    }
    for index, history in enumerate(histories):
        kept = thinned(history.steps, ("loss", "learning_rate"), _POINTS // len(histories))
        tables = {
            "steps": [history.steps[i] for i in kept],
            "epochs": history.epochs,
            "validations": history.validations,
        }
        positions = {name: _positions(history, events) for name, events in tables.items()}
        runs.append({"name": history.name, "tables": positions, "phases": _phases(history.epochs)})
        for chart, table, label, style, values in _series(history, kept, tables):
            title = f"Validation {chart.replace('_', ' ')}"
            form = "percent" if chart == "accuracy" else "number"
            made = charts.setdefault(chart, {"title": title, "format": form, "series": []})
            short = [None if value is None else float(f"{value:.6g}") for value in values]
            if any(value is not None for value in short):
                made["series"].append(
                    {"run": index, "table": table, "label": label, "style": style, "values": short}
                )
    # The learning rate comes last.
    ordered = sorted(charts.items(), key=lambda item: item[0] == "learning_rate")
    return {"runs": runs, "charts": [chart for _, chart in ordered if chart["series"]]}


def _series(
    history: History, kept: Sequence[int], tables: dict[str, list[Event]]
) -> Iterable[tuple[str, str, str, str, Iterable[float | None]]]:
    """Yield (chart, table, label, style, values) for each curve."""

    def column(table: str, field: str) -> list[float | None]:
        return [event[field] for event in tables[table]]

    if len(history.steps) < _ENOUGH_STEPS and history.epochs:
        yield "loss", "epochs", "training", "solid", column("epochs", "loss")
    else:
        yield "loss", "steps", "single steps", "faint", column("steps", "loss")
        yield "loss", "steps", "training", "solid", running_means(history.steps, kept)
    if not history.has_loss:
        yield _SPEED, "steps", "speed", "solid", history.speeds(kept)
    yield "learning_rate", "steps", "learning rate", "solid", column("steps", "learning_rate")
    for name in dict.fromkeys(name for event in history.validations for name in event["metrics"]):
        values = [event.get(metric_field(name)) for event in history.validations]
        if name == "loss":
            yield "loss", "validations", "validation", "dashed", values
        elif name not in _LEFT_OUT:
            # A metric called learning_rate gets a chart of its own.
            chart = f"{name} " if name == "learning_rate" else name
            yield chart, "validations", name, "solid", values


def thinned(events: Sequence[Event], names: Sequence[str], limit: int) -> list[int]:
    """Downsample `events` to at most `limit` items, and return the indices to keep.

    The events are split into equal parts. Each part keeps its first event and those with the
    smallest and the largest values, so no spike is lost.
    """
    if len(events) <= limit:
        return list(range(len(events)))
    size = -(-len(events) * (2 * len(names) + 1) // limit)
    kept = []
    for start in range(0, len(events), size):
        part = range(start, min(start + size, len(events)))
        chosen = {start}
        for name in names:
            values = [(events[i][name], i) for i in part if events[i][name] is not None]
            chosen |= {min(values)[1], max(values)[1]} if values else set()
        kept += sorted(chosen)
    return kept


def running_means(steps: Series, kept: Sequence[int]) -> list[float | None]:
    """Return the moving average of the loss, over 2% of the steps, at each index in `kept`."""
    totals = list(map(steps.totals, steps))
    sums = list(accumulate((each.get("loss", 0.0) for each in totals), initial=0.0))
    counts = list(accumulate((each.get("losses", 0) for each in totals), initial=0))
    half, means = len(steps) // 100, []
    for index in kept:
        start, end = max(0, index - half), min(len(steps), index + half + 1)
        count = counts[end] - counts[start]
        means.append((sums[end] - sums[start]) / count if count else None)
    return means


def _positions(history: History, events: Sequence[Event]) -> dict[str, list[float]]:
    """Return the x-coordinates of the events in samples, seconds and bytes sent."""
    size, counted = history.samples_per_epoch, history.counts_samples
    now = history.newest
    # With qsgd, the first steps are recorded without a sample count, so estimate it.
    each = now.get("samples_done", 0) / max(now["step"], 1)
    return {
        "samples": [
            # Custom loops record a sample count, because their epochs may have any size.
            event.get("samples_done")
            or (round(event["epoch"] * size or event["step"] * each) if counted else event["step"])
            for event in events
        ],
        "seconds": [round(event["elapsed"], 2) for event in events],
        "bytes": [round(event["sent"]) for event in events],
    }


def _phases(epochs: Sequence[Event]) -> dict[str, Any]:
    return {
        "epochs": [event["epoch"] for event in epochs],
        "seconds": {p: [round(event["seconds"][p], 4) for event in epochs] for p in PHASES},
    }
