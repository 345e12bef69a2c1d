"""The MPI self-test of `arignote doctor --train`, which launches test runs and checks them.

`self_test_worker.py` tests each route (all-reduce algorithm), and `whole_runs.py` runs end to end.
"""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from arignote.base.errors import ArignoteError, UserError
from arignote.config.settings import Launch
from arignote.launch.command import prepare
from arignote.launch.script import run_script
from arignote.recorder.summary import markdown_table
from arignote.tools.doctor import speed_report, whole_runs

TOLERANCE = 1e-4
"""The tolerance for weight errors. Rounding is far below it, and a lost gradient far above."""


@dataclass
class Trial:
    """The results of `arignote doctor --train`: the hardware, each test's outcome and problems."""

    machines: dict[str, Any] = field(default_factory=dict)
    routes: dict[str, dict[str, Any]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    runs: dict[str, dict[str, Any]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    """Findings that do not prevent a run."""
    versions: dict[str, list[str]] = field(default_factory=dict)
    """The devices and software versions of each host."""
    speed: dict[str, Any] = field(default_factory=dict)
    """The results of `speed_trial.py`, or empty if the speed was not measured."""

    def add_notes(self, findings: Iterable[str]) -> None:
        """Add the findings as notes, unless a problem or a note already mentions them."""
        for finding in findings:
            if not any(finding in said for said in (*self.problems, *self.notes)):
                self.notes.append(finding)

    def text(self) -> str:
        """Return the report as Markdown."""
        facts = (
            f"{name}: {', '.join(value) if isinstance(value, list) else value}"
            for name, value in self.machines.items()
        )
        rows = [["route", "result", "difference from one process", "resume"]]
        rows += [[route, *_cells(found)] for route, found in self.routes.items()]
        verdict = [f"problem: {problem}" for problem in self.problems] or ["no problems found"]
        if not self.problems and any("refused" in found for found in self.runs.values()):
            verdict = [
                "no problems found that would prevent a run, but some features above are not "
                "available"
            ]
        notes = [f"- {route}: {note}" for route, one in self.routes.items() for note in _notes(one)]
        first = [markdown_table(rows).rstrip(), "", *notes, ""] if self.routes else []
        runs = [["run", "result", "difference from the CPU", "how"]]
        runs += [[name, *_run_cells(found)] for name, found in self.runs.items()]
        second = [markdown_table(runs).rstrip(), ""] if self.runs else []
        head = [" · ".join(facts), ""] if self.machines else []
        last = [*(f"note: {note}" for note in self.notes), *verdict]
        speed = [*speed_report.lines(self.speed), ""] if self.speed else []
        hosts = [f"- {host}: {', '.join(its)}" for host, its in self.versions.items()]
        versions = ["Devices and software:", "", *hosts, ""] if hosts else []
        return "\n".join([*head, *first, *second, *speed, *versions, *last])


def _is_right(found: dict[str, Any]) -> bool:
    return bool(found["difference"] <= TOLERANCE and found["resumes"])


def _cells(found: dict[str, Any]) -> list[str]:
    if "difference" not in found:
        return ["not available" if found else "FAILED", "", ""]
    result = "right" if _is_right(found) else "WRONG"
    resume = "bitwise identical" if found["resumes"] else "DIFFERENT"
    return [result, f"{found['difference']:.0e}", resume]


def is_run_right(found: dict[str, Any]) -> bool:
    """Return whether a test run's weight or loss difference is within the tolerance."""
    return bool(found["difference"] <= found.get("tolerance", whole_runs.TOLERANCE))


def _run_cells(found: dict[str, Any]) -> list[str]:
    if not found:
        return ["FAILED", "", ""]
    if "refused" in found:
        return ["not available", "", found["refused"]]
    result = "right" if is_run_right(found) else "WRONG"
    return [result, f"{found['difference']:.0e}", found.get("how", "")]


def _notes(found: dict[str, Any]) -> list[str]:
    """Return the report's notes about one all-reduce algorithm, such as why it is unavailable."""
    notes = found.get("notes", {})
    said = [found.get("refused"), notes.get("memory"), *notes.get("refused", {}).values()]
    return [text for text in said if text]


def try_training(settings: Launch) -> tuple[Trial, dict[str, str]]:
    """Test training with each all-reduce algorithm, and then run the end-to-end tests.

    Returns:
        The results, and extra sections for a bug report, keyed by heading.

    Raises:
        UserError: the workers cannot be started.
        KeyboardInterrupt: this process was asked to stop.
    """
    settings = settings.model_copy(update={"servers": 0, "restarts": 0})
    trial, details = Trial(), dict[str, str]()
    # All hosts must see the checkpoints, which rules out the system's temporary directory.
    try:
        temporary = TemporaryDirectory(prefix="arignote-doctor-", dir=Path.cwd())
    except OSError as error:
        raise UserError(
            f"cannot write to {Path.cwd()} ({error.strerror}). Run this command in a directory "
            "that all hosts can write to."
        ) from None
    with temporary as folder:
        reference = _try_routes(settings, folder, trial, details)
        if reference:
            _try_whole_runs(settings, Path(folder), reference, trial, details)
    return trial, details


@dataclass
class _Attempt:
    """The captured output of one launch of workers, and its error if it failed."""

    output: str = ""
    failure: ArignoteError | None = None

    def results(self, key: str) -> list[dict[str, Any]]:
        """Return the lines of JSON whose first key is `key`."""
        lines = self.output.splitlines()
        return [json.loads(line) for line in lines if line.startswith(f'{{"{key}"')]

    def text(self) -> str:
        """Return the output without its JSON results, followed by the error, if any."""
        lines = [line for line in self.output.splitlines() if line and not line.startswith('{"')]
        return "\n".join([*lines, str(self.failure or "")])


@contextmanager
def _attempt() -> Iterator[_Attempt]:
    """Capture the output and any `ArignoteError` of workers launched in this context."""
    attempt, printed = _Attempt(), io.StringIO()
    try:
        with redirect_stdout(printed), redirect_stderr(printed):
            yield attempt
    except ArignoteError as error:
        attempt.failure = error
    attempt.output = printed.getvalue()


def _try_routes(
    settings: Launch, folder: str, trial: Trial, details: dict[str, str]
) -> dict[str, Any]:
    """Run `self_test_worker.py`, update `trial`, and return facts about the reference run."""
    module = "arignote.tools.doctor.self_test_worker"
    command = [sys.executable, "-m", module, folder, settings.model_dump_json()]
    with _attempt() as attempt:
        whole_runs.check_exit(run_script(settings, prepare(settings, command)))
    for found in attempt.results("route"):
        trial.routes[found.pop("route")] = found
    if attempt.failure is not None and attempt.failure.exit_code == 2 and not trial.routes:
        sys.stderr.write(attempt.output)
        raise attempt.failure
    for found in attempt.results("workers"):
        trial.machines = found
    for found in attempt.results("software"):
        details["Software of worker 0"] = found["software"]
        trial.versions = found["versions"]
    details["Output of the routes"] = attempt.text()
    for route, found in trial.routes.items():
        if "difference" in found and not _is_right(found):
            trial.problems.append(
                f"the exchange strategy {route} produced incorrect weights. Do not use it."
            )
    if refusal := trial.routes.get("auto", {}).get("refused"):
        trial.problems.append(f"no exchange strategy works: {refusal}")
    for found in attempt.results("trickle"):
        trial.runs.update(found)
        if not found["trickle"].get("difference", 0) <= whole_runs.TOLERANCE:
            trial.problems.append(
                "trickle produced different weights on these devices than on CPUs"
            )
    if attempt.failure is not None:
        last = next(reversed(trial.routes | trial.runs), "the start")
        trial.problems.append(f"{last} failed: {attempt.failure}")
    return next(iter(attempt.results("moved")), {})


def _try_whole_runs(
    settings: Launch, folder: Path, reference: dict[str, Any], trial: Trial, details: dict[str, str]
) -> None:
    """Run every end-to-end test in `whole_runs.py`, even if one fails, and record the results."""

    def note(name: str, attempt: _Attempt, found: dict[str, Any]) -> None:
        trial.runs[name], details[f"Output of {name}"] = found, attempt.text()
        if attempt.failure is not None or not found:
            trial.runs[name] = {}
            trial.problems.append(f"{name} failed: {attempt.failure or 'it produced no result'}")
        elif not is_run_right(found):
            trial.problems.append(f"{name} produced incorrect weights")

    for name, kills in (("train", False), ("train with a restart", True)):
        found: dict[str, Any] = {}
        with _attempt() as attempt:
            own = folder / ("killed" if kills else "undisturbed")
            found = whole_runs.try_defaults(settings, own, reference["moved"], kills=kills)
        note(name, attempt, found)
    for name, script in whole_runs.SCRIPTS.items():
        with _attempt() as attempt:
            whole_runs.try_script(script, settings, reference["devices"])
        note(name, attempt, next(iter(attempt.results("difference")), {}))
