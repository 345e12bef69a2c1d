"""Log worker 0's steps under qsgd and auto, for `arignote watch`, `report` and `--log`.

Steps and bytes are counted exactly. All other values come from the timing windows of
`step_timer.py`. After a switch to `trickle`, the session continues the log from our last event.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Any
from weakref import WeakSet

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.base import internals, rule_names
from arignote.base.errors import UserError
from arignote.base.log import logger
from arignote.drop_in.qsgd import report as qsgd_report
from arignote.drop_in.speedup.estimate import StepReport
from arignote.recorder.events import (
    EVERY_SECONDS,
    OUT_VARIABLE,
    EventFile,
    read_events,
    warn_if_replacing,
)
from arignote.recorder.phases import PHASES
from arignote.recorder.summary import SUMMARY_FILE
from arignote.session.process import process
from arignote.session.record import of_process


@internals.not_compiled
class Progress:
    """Writes this process's optimizer steps to the run's event log, about once per second."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._file = EventFile(folder)
        warn_if_replacing(folder, read_events(folder))
        self._pid = os.getpid()
        self._stepped: WeakSet[Optimizer] = WeakSet()
        """The optimizers of the last step. A step begins when one of them steps again."""
        self._steps = 0
        self._learning_rate: float | None = None
        self._samples_each = 0
        """The global batch size; 0 until a timing window has measured it."""
        self._waiting_share = 0.0
        self._last: dict[str, Any] = {"step": 0, "samples_done": 0}
        """The fields of the last `step` event."""
        self._seconds = dict.fromkeys(PHASES, 0.0)
        self._last_time = time.monotonic()
        self._has_ended = False

    def after_step(self, optimizer: Optimizer, *_: object) -> None:
        """Count an optimizer step, and write an event if one is due."""
        # A loader's process inherits this hook.
        if torch.compiler.is_compiling() or self._has_ended or os.getpid() != self._pid:
            return
        if optimizer in self._stepped or not self._stepped:
            self._stepped.clear()
            self._steps += 1
        self._stepped.add(optimizer)
        self._learning_rate = _learning_rate(optimizer.param_groups)
        if not self._last["step"] or time.monotonic() >= self._last_time + EVERY_SECONDS:
            self._write_step()

    def note_window(self, reports: Sequence[StepReport], hosts: Sequence[str]) -> None:
        """Log each host's waiting fraction and GPU memory from one window of timed steps."""
        counts = [report.samples for report in reports]
        self._samples_each = round(fmean(counts)) if all(counts) else 0
        self._waiting_share = fmean(report.waiting_share for report in reports)
        rows = []
        for host in dict.fromkeys(hosts):
            own = [report for report, its in zip(reports, hosts, strict=True) if its == host]
            fullest = max(own, key=lambda report: report.gpu_bytes / (report.gpu_capacity or 1))
            waiting = fmean(report.waiting_share for report in own)
            memory = {"gpu_bytes": fullest.gpu_bytes, "gpu_capacity": fullest.gpu_capacity}
            rows.append({"name": host, "workers": len(own), "waiting_share": waiting, **memory})
        self._write_step()
        self._file.write("hosts", hosts=rows)

    def end(self) -> None:
        """Write the last step event and stop, because the script ends or a session takes over."""
        self._write_step()
        if not self._has_ended and self._steps:
            of_process.recorded = self._last
        self._has_ended = True

    def _write_step(self) -> None:
        # A session records its own steps, also if the script has started it with `attach`.
        self._has_ended |= process().attached > 0
        steps = self._steps - self._last["step"]
        if self._has_ended or not steps:
            return
        now = time.monotonic()
        seconds, self._last_time = now - self._last_time, now
        if not self._last["step"]:
            self._begin()
        self._seconds["comm"] += seconds * self._waiting_share
        self._seconds["calc"] += seconds * (1 - self._waiting_share)
        # Assume that the steps before the first timing window had the same batch size.
        before = self._last["samples_done"] or self._last["step"] * self._samples_each
        samples = steps * self._samples_each
        self._last = {
            "step": self._steps,
            "epoch": 0,
            "samples": samples,
            "samples_done": before + samples,
            "loss": None,
            "learning_rate": self._learning_rate,
            "images_per_second": samples / seconds,
            "seconds": dict(self._seconds),
            "wire_bytes": round(qsgd_report.QsgdReporter.total_bytes),
        }
        self._file.write("step", **self._last)

    def _begin(self) -> None:
        with suppress(OSError):
            (self._folder / SUMMARY_FILE).unlink()
        groups = [group for optimizer in self._stepped for group in optimizer.param_groups]
        workers = process().groups.workers
        self._file.write("start")
        self._file.write(
            "begin",
            steps=0,
            epoch=0,
            epochs=None,
            wire_bytes=0,
            model=Path(sys.argv[0]).name,
            data="",
            rule=rule_names.rule_name(rule_names.running_rule()),
            parameters=sum(one.numel() for group in groups for one in group["params"]),
            exchange="gradients",
            library=workers.library,
            workers=workers.size,
            sender="each host",
        )


def _learning_rate(groups: Sequence[dict[str, Any]]) -> float | None:
    """Return the first parameter group's learning rate, or None if it is not on the CPU."""
    rate = groups[0].get("lr") if groups else None
    is_here = isinstance(rate, float | int) or (torch.is_tensor(rate) and rate.is_cpu)
    return float(rate) if rate is not None and is_here else None


@cache
def progress() -> Progress | None:
    """Return the step recorder on worker 0 of a run with `--out`, and None otherwise."""
    folder = os.environ.get(OUT_VARIABLE)
    if not folder or process().groups.workers.rank:
        return None
    try:
        return Progress(Path(folder))
    except (OSError, UserError) as error:
        logger.warning(f"worker 0 cannot write the run's event log to {folder}: {error}")
        return None


@cache
def record_steps() -> None:
    """Start logging optimizer steps. Call this before the script's first step."""
    if (recorder := progress()) is not None:
        register_optimizer_step_post_hook(recorder.after_step)
        process().last_words.append(recorder.end)
