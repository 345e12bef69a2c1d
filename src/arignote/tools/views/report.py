"""Write the self-contained HTML page of `arignote report`, using the template in `page/`."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from html import escape
from importlib.resources import files
from pathlib import Path
from string import Template
from typing import Any

from arignote.base.errors import UserError
from arignote.base.topology import format_ranges
from arignote.config.load import CONFIG_FILE, read_file
from arignote.recorder.events import EVENTS_FILE
from arignote.tools.views.curves import chart_data
from arignote.tools.views.history import (
    HOST_HEADINGS,
    History,
    duration,
    rate,
    read_histories,
    refuse_damage,
    size,
)

_NOTES_SHOWN = 200


def write_report(run_folders: Sequence[Path], target: Path) -> None:
    """Write an HTML report about the given runs to `target`.

    Raises:
        UserError: a directory is not a run or has a corrupted event log, or `target` is not
            writable.
    """
    with refuse_damage(run_folders):
        histories = read_histories(run_folders)
        for history, folder in zip(histories, run_folders, strict=True):
            if not history.begin:
                raise UserError(
                    f"{folder} has nothing to report yet, because its {EVENTS_FILE} shows that "
                    "training has not started"
                )
        page = _page(histories, [_settings(folder) for folder in run_folders])
    try:
        target.write_text(page, encoding="utf-8", errors="replace")
    except OSError as error:
        raise UserError(f"cannot write the report to {target}: {error.strerror}") from None


def _page(histories: Sequence[History], settings: Sequence[Mapping[str, str]]) -> str:
    parts = [path for path in (files(__package__) / "page").iterdir() if path.is_file()]
    read = {path.name: path.read_text("utf-8") for path in parts}
    subjects = dict.fromkeys(
        f"{history.begin['model']} on {history.begin['data'] or 'its own data'}"
        for history in histories
    )
    # Escape `<`, which would let a string end the script element.
    charts = {"samples": histories[0].sample_name, **chart_data(histories)}
    data = json.dumps(charts, separators=(",", ":"), allow_nan=False).replace("<", "\\u003c")
    return Template(read["page.html"]).substitute(
        title=escape(histories[0].name if len(histories) == 1 else f"{len(histories)} runs"),
        subtitle=escape(", ".join(subjects)),
        samples=escape(histories[0].sample_name.capitalize()),
        runs="".join(_overview(index, history) for index, history in enumerate(histories)),
        hosts=_hosts(histories),
        timelines=_timelines(histories),
        facts=_table(histories, [_facts(history) for history in histories]),
        settings=_settings_section(histories, settings),
        now=time.strftime("%Y-%m-%d %H:%M"),
        data=data,
        css=read["report.css"],
        js=read["report.js"],
        uplot_css=read["uPlot.min.css"],
        uplot_js=read["uPlot.iife.min.js"],
        uplot_license=read["uPlot-LICENSE"],
    )


def _overview(index: int, history: History) -> str:
    begin, now = history.begin, history.newest
    speed = f"{rate(history.mean_speed)}/s" if history.mean_speed else "–"
    of_all = f" of {begin['epochs']}" if begin["epochs"] else ""
    epoch = f"epoch {now['epoch']:.3g}{of_all}" if now["epoch"] or of_all else ""
    sent = size(now["sent"]) if history.counts_bytes else "–"
    cells = [
        ("Accuracy", *_best(history, "accuracy", max, "{:.2%}")),
        ("Validation loss", *_best(history, "loss", min, "{:.4g}")),
        ("Time", duration(now["elapsed"]), epoch),
        ("Speed", speed, history.sample_name),
        (f"Sent by {history.sender}", sent, f"in {now['step']:,} steps"),
    ]
    return (
        f'<article class="run" style="--color:var(--run{index % 8})"><div>'
        f"<h3>{escape(history.name)}</h3>"
        f"<small>{escape(begin['rule'])} · {escape(begin['exchange'])}<br>"
        f"{_workers(begin['workers'])} · {escape(history.status)}</small></div>"
        + "".join(
            f"<dl><dt>{escape(name)}</dt><dd>{escape(value)}</dd><small>{escape(note)}</small></dl>"
            for name, value, note in cells
        )
        + "</article>"
    )


def _best(history: History, name: str, better: Any, form: str) -> tuple[str, str]:
    """Return the last and the best value of a metric as text."""
    known = [event for event in history.validations if event.get(name) is not None]
    if not known:
        return "–", "not recorded"
    best = better(known, key=lambda event: event[name])
    return form.format(known[-1][name]), f"best {form.format(best[name])}"


def _hosts(histories: Sequence[History]) -> str:
    """Return the HTML section with per-host statistics, or an empty string if there are none."""
    has_several = len(histories) > 1
    rows = [
        [f"{history.name}: {host.name}" if has_several else host.name, *host[1:]]
        for history in histories
        for host in history.hosts
    ]
    if not rows:
        return ""
    head = "".join(f"<th>{heading}</th>" for heading in HOST_HEADINGS)
    body = "".join(
        "<tr>" + "".join(f"<td>{escape(cell or '–')}</td>" for cell in row) + "</tr>"
        for row in rows
    )
    table = f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
    return f'<section><h2>Hosts</h2><div class="table">{table}</div></section>'


def _timelines(histories: Sequence[History]) -> str:
    """Return the HTML section on restarts, warnings and changes, or "" if there are none."""
    lines = "".join(_timeline(index, history) for index, history in enumerate(histories))
    return f"<section><h2>What happened</h2>{lines}</section>" if lines else ""


def _timeline(index: int, history: History) -> str:
    if not history.notes:
        return ""
    end = history.last["elapsed"] or 1.0
    notes = history.notes[:_NOTES_SHOWN]
    marks = "".join(
        f'<i class="{note.kind}" style="left:{100 * note.elapsed / end:.2f}%" '
        f'title="{escape(note.text)}"></i>'
        for note in notes
    )
    rows = "".join(
        f'<li class="{note.kind}"><time>{duration(note.elapsed)}</time>'
        f"<span>{escape(note.text)}</span></li>"
        for note in notes
    )
    left_out = len(history.notes) + history.notes_left_out - len(notes)
    rows += f"<li><span></span>… and {left_out:,} more in events.jsonl</li>" if left_out else ""
    return (
        f'<div class="events"><h3 style="--color:var(--run{index % 8})">{escape(history.name)}</h3>'
        f'<div class="line">{marks}</div><ol>{rows}</ol></div>'
    )


def _facts(history: History) -> dict[str, str]:
    """Return the report's entries on a run's data, communication and hardware, keyed by label."""
    begin, now = history.begin, history.newest
    _, seconds = history.spent
    total, steps = sum(seconds.values()), max(1, now["step"])
    where = history.facts.get("placement", {}).get("workers", [])
    exchange = history.facts.get("exchange", {})
    hosts: dict[str, list[int]] = {}
    for worker in where:
        place = f"{worker['host']} ({worker['name'] or worker['device']})"
        hosts.setdefault(place, []).append(worker["rank"])

    def different(name: str) -> str:
        return ", ".join(dict.fromkeys(str(worker[name]) for worker in where))

    def share(phase: str) -> str:
        # Under qsgd, a phase is 0 if it was not timed.
        is_known = seconds[phase] or (total and not history.is_own_loop)
        return f"{seconds[phase] / total:.1%} of the time" if is_known else ""

    facts = {
        "Data": history.facts.get("data", {}).get("message", "").removeprefix("data: "),
        "Rule": begin["rule"],
        "Exchange": begin["exchange"],
        "Exchanges skipped": "; ".join(f"{k}: {v}" for k, v in exchange.get("refused", {}).items()),
        "Device memory": exchange.get("memory", ""),
        "Update": exchange.get("update", ""),
        "First step": history.facts.get("traffic", {}).get("message", ""),
        "Sent": f"{size(now['sent'] / steps)} per step by {history.sender}"
        if history.counts_bytes
        else "",
        "Exchanging": share("comm"),
        "Waiting for other workers": share("sync"),
        "Parameters": f"{begin['parameters']:,}",
        "Workers": "; ".join(f"{format_ranges(ranks)} on {host}" for host, ranks in hosts.items()),
        "Processor": different("processor"),
        "Threads per worker": different("threads"),
        "PyTorch": different("torch_version"),
        "Communication": begin["library"],
    }
    return {name: str(value) for name, value in facts.items()}


def _settings(run_folder: Path) -> dict[str, str]:
    """Return a run's settings keyed by `section.key`, or an empty dict if it has no config file."""
    path = run_folder / CONFIG_FILE
    sections = read_file(path) if path.is_file() else {}
    return {
        f"{section}.{key}": value if isinstance(value, str) else json.dumps(value)
        for section, values in sections.items()
        if isinstance(values, dict)
        for key, value in values.items()
        if value is not None
    }


def _settings_section(histories: Sequence[History], settings: Sequence[Mapping[str, str]]) -> str:
    """Return the HTML section that shows differing settings first and collapses the shared ones."""
    names = dict.fromkeys(name for own in settings for name in own)
    differ = [name for name in names if len({own.get(name) for own in settings}) > 1]
    equal = [name for name in names if name not in differ]
    parts = ""
    if differ:
        columns = [{name: own.get(name, "") for name in differ} for own in settings]
        parts += _table(histories, columns)
    if equal:
        what = f"{len(equal)} settings" + (" that are the same" if len(settings) > 1 else "")
        folded = _table(histories[:1], [{name: settings[0][name] for name in equal}])
        parts += f"<details><summary>{what}</summary>{folded}</details>"
    return f"<section><h2>Settings</h2>{parts}</section>" if parts else ""


def _table(histories: Sequence[History], columns: Sequence[Mapping[str, str]]) -> str:
    """Return an HTML table with one column per run, omitting rows that are empty for all runs."""
    head = "".join(f"<th>{escape(history.name)}</th>" for history in histories)
    rows = "".join(
        f"<tr><th>{escape(name)}</th>"
        + "".join(f"<td>{escape(column[name])}</td>" for column in columns)
        + "</tr>"
        for name in columns[0]
        if any(column[name] for column in columns)
    )
    top = f"<thead><tr><th></th>{head}</tr></thead>" if len(columns) > 1 else ""
    return f'<div class="table"><table>{top}<tbody>{rows}</tbody></table></div>'


def _workers(count: int) -> str:
    return "1 worker" if count == 1 else f"{count} workers"
