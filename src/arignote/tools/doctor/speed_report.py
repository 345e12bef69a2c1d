"""Launch the speed measurement of `arignote doctor --train` (`speed_trial.py`), and format it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from arignote.base import wording
from arignote.exchange.base import size_text
from arignote.recorder.summary import markdown_table
from arignote.ssh.job import Job
from arignote.tools.doctor.checks import LinkReport
from arignote.tools.doctor.launching import run_probe, say_progress

_LIMIT_SECONDS = 118.0
"""The run is killed after this time, which leaves a moment for its processes to exit."""
_COLUMNS = "method", "workers", "step time", "speedup", "sent per step", "peak GPU memory"


def measure(job: Job, timeout_seconds: float) -> tuple[dict[str, Any], list[str], str]:
    """Run the measurement, and return its results, notes for the user, and the run's output.

    The measurement is a separate run, so that a crash or a hang in it becomes only a note.
    """
    say_progress("measuring the training speed, which takes at most two minutes")
    outcome = run_probe(
        job, "qsgd", limit_seconds=_LIMIT_SECONDS, timeout_seconds=timeout_seconds, measures=True
    )
    results = outcome.results()
    speed, notes = results.get("speed", {}), results.get("notes", [])
    if "one worker alone" in speed.get("methods", {}):
        notes.append(
            "qsgd and trickle speed up training across hosts, so they were not timed. Add --hosts "
            "to compare them with plain DDP."
        )
    if wording.TOO_LITTLE in outcome.err:
        notes.append(
            "the network is so slow that trickle had to send very little data per step, so its "
            f"speedup is misleading. {wording.TOO_LITTLE}"
        )
    notes += [f"the speed measurement did not finish: {error}" for error in outcome.errors()]
    # The plain DDP row turns qsgd off on purpose, and the warning would cast doubt on qsgd's row.
    output = [line for line in outcome.text().splitlines() if "qsgd has no effect" not in line]
    return speed, notes, "\n".join(output)


def lines(speed: Mapping[str, Any]) -> list[str]:
    """Return the results of `measure` as lines of Markdown."""
    model, methods = speed["model"], speed["methods"]
    rows = [[*_COLUMNS, "backend"], *(_cells(name, row) for name, row in methods.items())]
    remarks = [LinkReport(**link).text() for link in speed["links"]]
    if len(methods) > 1:
        remarks.append(
            "The speedups compare tokens per second with the first row, and hold for this model "
            "and batch size only."
        )
    if ratio := speed.get("ratio"):
        number = f"{ratio:,.0f}" if ratio >= 10 else f"{ratio:.2g}"
        remarks.append(
            f"The communication-to-computation ratio (R) of this benchmark is {number}: "
            "the time to send the uncompressed gradients, divided by the step time in the first "
            "row. Jobs with a lower R gain more from additional hosts."
        )
    if _sends_uncompressed(methods):
        remarks.append(
            "qsgd did not quantize the gradients, because fewer bits were no faster during its "
            "warm-up. It can still be faster than plain DDP, because its smaller gradient buckets "
            "overlap better with the backward pass."
        )
    if speed["links"]:
        remarks.append(
            "The bytes sent are per host, and are the theoretical minimum for plain DDP. trickle "
            "may need more steps than DDP to reach the same loss."
        )
    if any(row["is_calculated"] for row in methods.values()):
        remarks.append("Calculated rows are estimates from the bandwidth, not measurements.")
    batch = f"{model['batch']} x {model['length']} tokens"
    if model["accumulation"] > 1:
        batch = f"{model['accumulation']} accumulated batches of {batch}"
    return [
        f"Training speed of a transformer with {model['parameters'] / 1e6:.3g}M parameters (AdamW, "
        f"{model['precision']}, {batch} per worker and step):",
        *("", markdown_table(rows), ""),
        *(f"- {remark}" for remark in remarks),
    ]


def _sends_uncompressed(methods: Mapping[str, Any]) -> bool:
    """Return whether qsgd chose 32 bits, and therefore sent as much data as plain DDP."""
    # At 8 bits, qsgd sends about a quarter as much.
    return "qsgd" in methods and bool(
        methods["qsgd"]["sent_bytes"] > 0.9 * methods["plain DDP"]["sent_bytes"]
    )


def _cells(name: str, row: Mapping[str, Any]) -> list[str]:
    sizes = row["sent_bytes"], row.get("peak_gpu_bytes")
    return [
        f"{name} (calculated)" if row["is_calculated"] else name,
        str(row["workers"]),
        f"{1e3 * row['step_seconds']:,.0f} ms",
        f"{row['speedup']:.{2 if row['speedup'] >= 0.1 else 3}f}x",
        *(size_text(size) if size else "-" for size in sizes),
        row.get("backend") or "-",
    ]
