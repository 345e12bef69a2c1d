"""Set up the run directory for `arignote run --out`, and print a summary when the script ends."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

from arignote.base.errors import UserError
from arignote.config.load import CONFIG_FILE
from arignote.launch_common.folder_lock import only_launcher
from arignote.recorder.events import EVENTS_FILE, EventTail, append_event
from arignote.recorder.loggers import logged, require_package
from arignote.recorder.summary import SUMMARY_FILE, phase_rows, read_summary


def record(folder: Path, log: str, run: Callable[[list[int]], int]) -> int:
    """Call `run` while recording to the run directory `folder`, and return its exit code.

    Args:
        run: runs the script, and appends the signals that ask it to stop to its argument.

    Raises:
        UserError: the directory belongs to another run, or the logger is not installed.
    """
    require_package(log)
    if (folder / CONFIG_FILE).exists() and (folder / EVENTS_FILE).exists():
        raise UserError(
            f"{folder} already contains a run of `arignote train`. Pass a different directory to "
            "the --out option."
        )
    with only_launcher(folder), logged(log, folder, EventTail(folder, from_end=True)):
        (folder / EVENTS_FILE).touch()
        sys.stderr.write(f"arignote: run directory {folder}\n")
        tail, asked = EventTail(folder, from_end=True), list[int]()
        code = 1
        try:
            code = run(asked)
        finally:
            if code or any(event["event"] == "step" for event in tail.new()):
                status = "stopped" if asked else "failed" if code else "finished"
                append_event(folder, "end", status=status)
                _show_summary(folder, status)
            else:
                sys.stderr.write(
                    "arignote: no training steps were recorded. Steps are only recorded if the "
                    "script uses a rule or arignote.attach and steps a torch optimizer. Worker 0 "
                    f"must also be able to access {folder}\n"
                )
    return code


def _show_summary(folder: Path, status: str) -> None:
    if status == "failed":
        # A single-worker script writes a summary even after an error.
        (folder / SUMMARY_FILE).unlink(missing_ok=True)
    if (summary := read_summary(folder)) is not None:
        if summary.status != status:
            # The signal came while the workers were exiting.
            stopped = summary.model_copy(update={"status": status})
            (folder / SUMMARY_FILE).write_text(stopped.model_dump_json(indent=1))
        rows = phase_rows(summary.seconds, summary.steps)[:-1]
        shares = ", ".join(f"{phase} {share:.0%}" for phase, _, _, share in rows)
        sys.stderr.write(f"arignote: {status}: {summary.steps:,} steps; {shares}\n")
