"""Implement `arignote watch`, a live terminal view of a run's progress, curves and timings."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import plotext
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from arignote.config.load import CONFIG_FILE
from arignote.recorder.events import EventTail
from arignote.recorder.phases import PHASES
from arignote.tools.views.curves import running_means
from arignote.tools.views.history import (
    HOST_HEADINGS,
    Event,
    History,
    Note,
    duration,
    rate,
    refuse_damage,
    require_run,
    size,
)

_POLL_SECONDS = 0.5
_STOPPED_SECONDS = 5
_QUIET_SECONDS = 30
"""If a run writes nothing for this long and has no launcher, we assume that it was killed."""
_STRAGGLER = 1.2
"""A worker is a straggler if its busy time exceeds the median by this factor."""
_STYLES = dict(zip(PHASES, ("blue", "yellow", "cyan", "magenta"), strict=True))
_FILLS = dict(zip(PHASES, "█▓▒░", strict=True))
_BAR_WIDTH = 30
_CHART_HEIGHTS = (8, 16)
"""The smallest and the largest height of a chart, in lines."""
_WIDE = 70
"""The minimum terminal width for showing two charts, and numbers next to the bars."""
_POINTS = 1000
_LARGEST = 1e300
"""Charts skip points with a coordinate of this magnitude or more."""
_LABEL_WIDTH = 16
"""If a tick label is longer than this, the axis shows three significant digits instead."""
_CURVES = {"training": "blue", "validation": "magenta", "speed": "green"}
_MARKERS = {"training": "braille", "validation": "•", "speed": "braille"}
_KEYS = {"training": "⠒⠒", "validation": "••"}

Point = tuple[float, float]
"""An (x, y) point, where x is the epoch, or the step for a custom training loop."""
_NOTES_SHOWN = 4


def watch(run_folder: Path, has_launcher: Callable[[], bool]) -> None:
    """Display a live view of a run until the run ends or the user presses Ctrl-C.

    If the output is not a terminal, print the current status once instead.

    Args:
        has_launcher: returns whether the run's launcher is alive, as far as this host can tell.

    Raises:
        UserError: `run_folder` is not a run directory, or its event log is corrupted.
    """
    if not (run_folder / CONFIG_FILE).is_file():
        require_run(run_folder)
    console = Console(highlight=False)
    history, tail = History(run_folder.resolve().name), EventTail(run_folder)
    with refuse_damage([run_folder]):
        if console.is_terminal:
            # Ctrl-C only stops watching, because the run has a separate launcher process.
            with suppress(KeyboardInterrupt), Live(console=console, screen=True) as live:
                _follow(history, tail, live, has_launcher)
        for event in tail.new():
            history.add(event)
        console.print(snapshot(history, *console.size))


def _follow(
    history: History, tail: EventTail, live: Live, has_launcher: Callable[[], bool]
) -> None:
    """Keep refreshing the live view with new events until the run ends."""
    shown, quiet_since = None, time.monotonic()
    while True:
        for event in tail.new():
            history.add(event)
            quiet_since = time.monotonic()
        now = (quiet_since, live.console.size)
        if shown != now:
            shown = now
            live.update(snapshot(history, *live.console.size), refresh=True)
        if history.status in ("finished", "failed"):
            return
        # A stopped run may resume with different workers.
        patience = _STOPPED_SECONDS if history.status == "stopped" else _QUIET_SECONDS
        if time.monotonic() - quiet_since > patience and not has_launcher():
            return
        time.sleep(_POLL_SECONDS)


def snapshot(history: History, width: int, height: int) -> Group:
    """Return a view of the run's current state for a screen of this size."""
    begin = history.begin
    if not begin:
        early = f"{history.status} before training began"
        state = "training has not begun yet" if history.status == "running" else early
        return Group(_line(f"{history.name}: {state}"))
    notes = history.notes[-_NOTES_SHOWN:]
    # Reserve four lines at the top, two empty lines, and the header of the table.
    room = height - 8 - len(notes)
    chart_height = min(max(room - begin["workers"], _CHART_HEIGHTS[0]), _CHART_HEIGHTS[1])
    limit = max(1, room - chart_height)
    workers = _hosts(history, limit) if history.hosts else _workers(history, width, limit)
    return Group(*_head(history), _charts(history, width, chart_height), "", workers, _notes(notes))


def _head(history: History) -> Iterator[RenderableType]:
    """Yield the lines that describe the run and its progress."""
    begin, now = history.begin, history.newest
    yield _line(f"{history.name}: {history.status}", "bold")
    workers = f"{begin['workers']} worker{'' if begin['workers'] == 1 else 's'}"
    facts = (begin["model"], begin["data"] or "its own data", begin["rule"], begin["exchange"])
    yield _line(" · ".join((*facts, workers)), "dim")
    bar, left = " · ", ""
    # The number of epochs is unknown for a custom training loop.
    if epochs := begin["epochs"]:
        part, done = min(1.0, now["epoch"] / epochs), now["epoch"] - begin["epoch"]
        bar = f"/{epochs}  {'━' * round(part * _BAR_WIDTH / 2):╌<{_BAR_WIDTH // 2}}  "
        if done > 0 and history.status == "running":
            seconds = (now["elapsed"] - begin["elapsed"]) / done * (epochs - now["epoch"])
            left = f" · about {duration(max(0.0, seconds))} left"
    elapsed = duration(history.last["elapsed"])
    epoch = f"epoch {now['epoch']:.3g}{bar}" if epochs or now["epoch"] else ""
    yield _line(f"{epoch}step {now['step']:,} · {elapsed}{left}")
    if "loss" in now:
        yield _line(" · ".join(_measures(history)))


def _measures(history: History) -> Iterator[str]:
    """Yield the formatted loss, learning rate, throughput and bytes sent, where available."""
    now = history.newest
    if history.has_loss or not history.is_own_loop:
        yield "loss -" if now["loss"] is None else f"loss {now['loss']:.4g}"
    if now["learning_rate"] is not None:
        yield f"learning rate {now['learning_rate']:.3g}"
    speed = now["images_per_second"]
    if history.is_own_loop and history.status != "running":
        speed = history.mean_speed  # The last few steps may include a checkpoint save.
    elif not history.counts_samples and history.steps:
        (speed,) = history.speeds([len(history.steps) - 1])
    if speed:
        yield f"{rate(speed)} {history.sample_name}/s"
    if history.is_own_loop and now["sent"]:
        yield f"{history.sender} sent {size(now['sent'])}"


def _line(text: str, style: str = "", *, wraps: bool = False) -> Text:
    """Return `text` as styled text with unprintable characters replaced by spaces.

    The text may come from someone else's run, so it must not contain escape sequences.
    """
    plain = "".join(c if c.isprintable() else " " for c in text)
    return Text(plain, style, no_wrap=not wraps, overflow="fold" if wraps else "ellipsis")


def _charts(history: History, width: int, height: int) -> Table:
    """Return the loss (or throughput) chart, plus an accuracy chart if there is data and room."""
    kept = range(0, len(history.steps), len(history.steps) // _POINTS + 1)
    steps, means = [history.steps[index] for index in kept], running_means(history.steps, kept)
    training = [
        (event[_axis(history)], mean)
        for event, mean in zip(steps, means, strict=True)
        if mean is not None
    ]
    if len(history.epochs) > len(training):
        # Steps are only recorded periodically, so short epochs give a finer curve.
        training = _points(history, history.epochs, "loss")
    charts = {
        "loss": {"training": training, "validation": _points(history, history.validations, "loss")}
    }
    if history.is_own_loop and not history.has_loss:
        speeds = zip(steps, history.speeds(kept), strict=True)
        points = [(event["step"], speed) for event, speed in speeds if speed]
        charts = {f"{history.sample_name} per second": {"speed": points}}
    accuracy = [(x, 100 * y) for x, y in _points(history, history.validations, "accuracy")]
    if accuracy and width >= _WIDE:
        charts["accuracy in %"] = {"training": [], "validation": accuracy}
    grid = Table.grid(padding=(0, 1))
    keys = []
    for title, curves in charts.items():
        shown = [
            (f"  {_KEYS[label]} {label}", _CURVES[label])
            for label, points in curves.items()
            if points and label in _KEYS
        ]
        keys.append(Text.assemble((title, "bold"), *shown))
    grid.add_row(*keys)
    each = width // len(charts) - 1
    grid.add_row(*(_chart(curves, _axis(history), each, height - 1) for curves in charts.values()))
    return grid


def _axis(history: History) -> str:
    return "step" if history.is_own_loop else "epoch"


def _points(history: History, events: Sequence[Event], name: str) -> list[Point]:
    return [(e[_axis(history)], e[name]) for e in events if e.get(name) is not None]


def _chart(curves: dict[str, list[Point]], axis: str, width: int, height: int) -> Text:
    """Render the curves as a text chart. A positive training loss uses a logarithmic scale."""
    if width < 1 or height < 1:
        return Text()
    # Skip NaN, infinity and values that could overflow, which crash plotext's native library.
    curves = {
        label: kept
        for label, points in curves.items()
        if (kept := [(x, y) for x, y in points if abs(x) < _LARGEST and abs(y) < _LARGEST])
    }
    plotext.terminal.limit(False, False)
    figure = plotext.figure
    figure.clear()
    figure.plot_size(width, height)
    figure.theme("colorless")
    figure.axes(False)
    figure.label(axis, "x")
    if curves:
        _draw(curves)
    return Text.from_ansi(figure.build().string())


def _draw(curves: dict[str, list[Point]]) -> None:
    """Add non-empty curves and their axis ticks to plotext's figure."""
    figure = plotext.figure
    # plotext 6.1 does not apply its log scale to the limits of an axis that has custom ticks.
    is_log = "training" in curves and all(y > 0 for points in curves.values() for _, y in points)
    xs, ys = [], []
    for label, points in curves.items():
        x = [x for x, _ in points]
        y = [math.log10(y) if is_log else y for _, y in points]
        marker = plotext.marker(_MARKERS[label], plotext.pixel(_CURVES[label]))
        figure.draw(figure.signal(x, y, marker=marker).lines())
        xs += x
        ys += y
    # Braille has several dots per character, so such a curve can reach the edges of the chart.
    has_braille = any(_MARKERS[label] == "braille" for label in curves)
    figure.ruler("both").alignment(lim="edge" if has_braille else "center")

    left, right = _limits(xs)
    if min(xs) == left and max(xs) == right:
        ticks = _ticks(left, right)
        labels = [f"{tick:,.10g}" for tick in ticks]
    else:
        ticks = _evenly_spaced(left, right, 5)
        labels = _labels(ticks)
    figure.ruler("x").lim(left, right).ticks(ticks, labels)

    bottom, top = _limits([0, *ys] if "speed" in curves else ys)
    ticks = _evenly_spaced(bottom, top, 7)
    labels = _labels([10 ** min(tick, 308) for tick in ticks] if is_log else ticks)
    figure.ruler("y").lim(bottom, top).ticks(ticks, labels)


def _limits(values: Sequence[float]) -> tuple[float, float]:
    """Return the limits of an axis. Constant values are centered between the limits."""
    low, high = min(values), max(values)
    if not math.isclose(low, high, rel_tol=1e-12, abs_tol=1 / _LARGEST):
        return low, high
    margin = abs(low) / 2 if abs(low) > 1 / _LARGEST else 1
    return low - margin, high + margin


def _evenly_spaced(first: float, last: float, count: int) -> list[float]:
    return [first + (last - first) / (count - 1) * n for n in range(count)]


def _labels(ticks: Sequence[float]) -> list[str]:
    """Format ascending ticks with enough decimals to tell them apart."""
    decimals = 0
    if any(tick % 1 for tick in ticks):
        gap = min(high - low for low, high in pairwise(ticks)) or 1
        decimals = max(0, math.ceil(-math.log10(2 * gap))) + 1
    labels = [f"{tick:.{decimals}f}" for tick in ticks]
    return labels if max(map(len, labels)) <= _LABEL_WIDTH else [f"{tick:.3g}" for tick in ticks]


def _ticks(first: float, last: float) -> list[float]:
    """Return at most six round numbers between `first` and `last`."""
    least = (last - first) / 5
    unit = 10.0 ** math.floor(math.log10(least))
    spacing = next((unit * factor for factor in (1, 2, 5) if unit * factor >= least), 10 * unit)
    return [spacing * n for n in range(math.ceil(first / spacing), math.floor(last / spacing) + 1)]


def _hosts(history: History, limit: int) -> Table:
    """Return a table of per-host statistics that shows at most `limit` hosts."""
    hosts = history.hosts
    columns = len(HOST_HEADINGS) - (not any(host.memory for host in hosts))
    table = Table.grid(padding=(0, 2))
    table.add_row(*HOST_HEADINGS[:columns], style="dim")
    for host in hosts[:limit]:
        table.add_row(*map(_line, host[:columns]))
    if len(hosts) > limit:
        table.add_row(f"{len(hosts) - limit} more")
    return table


def _workers(history: History, width: int, limit: int) -> RenderableType:
    """Return a table of each worker's time per phase in the last epoch.

    Only the `limit` busiest workers are shown.
    """
    spent = history.epochs[-1].get("worker_seconds") if history.epochs else None
    if not spent:
        return ""
    # While a worker computes or waits for data, the others may have to wait for it.
    busy = [calc + wait for calc, wait in zip(spent["calc"], spent["wait"], strict=True)]
    slow = _STRAGGLER * statistics.median(busy)
    ranks = sorted(range(len(busy)), key=lambda rank: -busy[rank])[:limit]
    longest = max(map(sum, zip(*spent.values(), strict=True))) or 1.0
    table, epoch = Table.grid(padding=(0, 2)), f"epoch {history.epochs[-1]['epoch']}"
    key = [Text(f"{_FILLS[phase]} {phase}", _STYLES[phase]) for phase in PHASES]
    phases: Sequence[str]
    if width >= _WIDE:
        phases, scale = PHASES, min(_BAR_WIDTH, width - 55) / longest
        table.add_row(epoch, "", *key)
    else:
        phases, scale = (), _BAR_WIDTH / longest
        table.add_row(epoch, Text(" ").join(key))
    for rank in sorted(ranks):
        seconds = {phase: spent[phase][rank] for phase in PHASES}
        bar = ((_FILLS[p] * round(s * scale), _STYLES[p]) for p, s in seconds.items())
        numbers = (f"{seconds[phase]:.2f} s" for phase in phases)
        note = Text("straggler", style="red") if busy[rank] > slow else ""
        table.add_row(f"worker {rank}", Text.assemble(*bar), *numbers, note)
    if len(ranks) < len(busy):
        table.add_row(f"{len(busy) - len(ranks)} more")
    return table


def _notes(notes: Sequence[Note]) -> Table:
    styles = {"fault": "red", "warning": "yellow", "change": "none"}
    table = Table.grid(padding=(0, 2))
    for note in notes:
        table.add_row(duration(note.elapsed), _line(note.text, styles[note.kind], wraps=True))
    return table
