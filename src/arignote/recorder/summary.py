"""Define, read and format summary.json, which holds the final results of a run."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

from arignote.formats import FORMAT
from arignote.formats.events import upgrade_summary
from arignote.recorder.phases import PHASES

SUMMARY_FILE = "summary.json"


def loading_summary(costs: Sequence[Mapping[str, Any]]) -> dict[str, Any] | None:
    """Aggregate the workers' data loading statistics, with advice if loading is a bottleneck.

    Args:
        costs: a dict for each worker that does not load its own data, with `loaders`, `restarts`,
            `seconds` by stage (read, decode, augment, copy), `steps`, `step_seconds` and
            `wait_seconds`.

    Returns:
        None if `costs` is empty. Otherwise, a dict with `loaders` per worker, the total `restarts`
        and `seconds`, the number of `workers`, their mean `steps`, `step_seconds` and
        `wait_seconds`, and `advice`, which is empty if the workers barely waited for data.
    """
    if not costs:
        return None
    loaders = costs[0]["loaders"]
    restarts, steps, spent, wait = (
        sum(each[name] for each in costs)
        for name in ("restarts", "steps", "step_seconds", "wait_seconds")
    )
    seconds = {
        stage: sum(each["seconds"][stage] for each in costs) for stage in costs[0]["seconds"]
    }
    busy, advice = sum(seconds.values()), ""
    # Allow a millisecond of waiting per step, which is about what a message to a loader takes.
    if busy and wait > max(0.05 * spent, 0.001 * steps):
        stage = max(seconds, key=lambda name: seconds[name])
        # With this many loaders, loading a batch takes as long as training on one.
        enough = max(1, math.ceil(busy / (spent - wait)))
        advice = (
            f"the workers spent {wait / spent:.0%} of their time waiting for data, and the "
            f"{stage} stage accounts for {seconds[stage] / busy:.0%} of the loading time. "
        ) + (
            f"Pass --loaders {enough} to load data faster."
            if enough > loaders
            else (
                "Adding loaders would not help, because the workers already use most of the CPU "
                "cores."
            )
        )
    workers = len(costs)
    return {
        "loaders": loaders,
        "restarts": restarts,
        "seconds": seconds,
        "workers": workers,
        "steps": round(steps / workers),
        "step_seconds": spent / workers,
        "wait_seconds": wait / workers,
        "advice": advice,
    }


class Summary(BaseModel):
    """The final results of a training run, as stored in summary.json."""

    model_config = ConfigDict(extra="forbid", use_attribute_docstrings=True)

    format: int = FORMAT
    status: Literal["finished", "stopped"]
    """A run that was stopped by a signal can be resumed."""
    model: str
    data: str
    rule: str
    exchange: str
    library: str
    """The MPI library."""
    parameters: int
    """Number of trained parameters."""
    workers: int
    steps: int
    not_saved: str = ""
    """Why there is no checkpoint of the last step; empty if there is one."""
    epochs: int
    samples: int
    """Number of samples that all workers processed, over all epochs."""
    images_per_second: float
    """Samples per second of all workers, excluding the time between steps."""
    seconds: dict[str, float]
    """Seconds in each phase, mean over the workers."""
    wire_bytes: int
    """Bytes that all workers sent to exchange gradients or weights."""
    exchanges: int = 0
    """Number of exchanges, summed over the workers; 0 for rules that exchange in every step."""
    worker_steps: list[int] = []
    """Number of steps of each worker."""
    notes: dict[str, dict[str, float]] = {}
    """Mean and maximum of the rule's metrics (staleness, consensus_distance, ...)."""
    loading: dict[str, Any] | None = None
    """See `loading_summary`."""
    metrics: dict[str, float]
    """Metrics of the last validation: loss, accuracy, error (top-1), error_top5, ..."""
    weights_sha256: str
    """Digest of the final weights in a canonical order."""


def read_summary(run_folder: Path) -> Summary | None:
    """Read a run's summary.json, or return None if it does not exist yet."""
    path = run_folder / SUMMARY_FILE
    if not path.exists():
        return None
    return Summary(**upgrade_summary(json.loads(path.read_text()), path))


def metrics_text(metrics: Mapping[str, Any], *, unit: str = "") -> str:
    """Format validation metrics as one line of text. `unit` is appended to the loss."""
    shown = [
        f"{label} {value:.2%}"
        for label, name in (("accuracy", "accuracy"), ("top-5 error", "error_top5"))
        if (value := metrics.get(name)) is not None
    ]
    loss = metrics.get("loss")
    shown.append("loss -" if loss is None else f"loss {loss:.4f}{unit}")
    shown += [
        f"{name} {value:.4g}"
        for name, value in metrics.items()
        if name not in ("accuracy", "error", "error_top5", "loss") and value is not None
    ]
    return " · ".join(shown)


def phase_rows(seconds: dict[str, float], steps: int) -> list[tuple[str, float, float, float]]:
    """Return the timing table's rows: (phase, seconds, ms per step, fraction), plus a total row."""
    total = sum(seconds.values())
    named = [*((phase, seconds[phase]) for phase in PHASES), ("total", total)]
    return [
        (name, spent, 1000 * spent / max(1, steps), spent / total if total else 0.0)
        for name, spent in named
    ]


def markdown_table(rows: Sequence[Sequence[str]]) -> str:
    """Format `rows` as a Markdown table with aligned columns. The first row is the header."""
    widths = [max(1, *map(len, column)) for column in zip(*rows, strict=True)]
    lines = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "\n".join(
        f"| {' | '.join(map(str.ljust, line, widths, strict=False))} |" for line in lines
    )
