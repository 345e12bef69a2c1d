"""Forward a run's metrics to TensorBoard, Weights & Biases or MLflow during training.

This runs in a background thread of the launcher, so a slow server does not delay training.
"""

from __future__ import annotations

import hashlib
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol

from arignote.base.errors import UserError
from arignote.formats.events import metrics_of
from arignote.recorder.events import EVENTS_FILE, EventTail

_POLL_SECONDS = 1.0
_CLOSE_SECONDS = 60.0
"""How long to wait at the end of a run for the remaining metrics to be sent."""
_WANDB_EXIT_CODES = {"finished": 0, "stopped": 255}
"""255 is what wandb itself reports after Ctrl-C."""
_MLFLOW_STATUSES = {"finished": "FINISHED", "stopped": "KILLED"}


class ScalarLogger(Protocol):
    """The interface of a metric logging backend, which is created when training begins."""

    def __init__(self, run_folder: Path, begin: dict[str, Any]) -> None: ...

    def write(self, step: int, time: float, values: dict[str, float]) -> None:
        """Log the named scalar `values` for `step`. `time` is a Unix timestamp."""

    def close(self, status: str) -> None:
        """Flush pending metrics, and report the final status: `finished`, `stopped` or `failed`."""


class TensorBoard:
    """Logs metrics as TensorBoard event files in the run's `tensorboard` subdirectory."""

    def __init__(self, run_folder: Path, begin: dict[str, Any]) -> None:
        from tensorboard.compat.proto import event_pb2
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._protocol = event_pb2
        self._writer = EventFileWriter(str(run_folder / "tensorboard"), flush_secs=5)
        self._step = sys.maxsize

    def write(self, step: int, time: float, values: dict[str, float]) -> None:
        if step < self._step:
            # Steps are being repeated, so tell TensorBoard to discard their earlier values.
            session = self._protocol.SessionLog(status=self._protocol.SessionLog.START)
            self._writer.add_event(self._protocol.Event(step=step, session_log=session))
        self._step = step
        event = self._protocol.Event(step=step, wall_time=time)
        for name, value in values.items():
            event.summary.value.add(tag=name, simple_value=value)
        self._writer.add_event(event)

    def close(self, status: str) -> None:
        self._writer.close()


def _identity(run_folder: Path) -> str:
    """Return a run ID that stays the same when the run is resumed.

    The ID is a hash of the run's name and its first logged event.
    """
    with (run_folder / EVENTS_FILE).open("rb") as events:
        return hashlib.sha256(run_folder.name.encode() + events.readline()).hexdigest()[:16]


class WeightsAndBiases:
    """Logs metrics to Weights & Biases, configured through the `WANDB_*` environment variables."""

    def __init__(self, run_folder: Path, begin: dict[str, Any]) -> None:
        import wandb

        resume: Any = os.environ.get("WANDB_RESUME", "allow")  # wandb checks the value itself
        self._run = wandb.init(
            dir=run_folder,
            name=run_folder.name,
            config=begin,
            id=os.environ.get("WANDB_RUN_ID") or _identity(run_folder),
            resume=resume,
            allow_val_change=True,
        )

    def write(self, step: int, time: float, values: dict[str, float]) -> None:
        self._run.log(values, step=step)

    def close(self, status: str) -> None:
        self._run.finish(exit_code=_WANDB_EXIT_CODES.get(status, 1))


class MLflow:
    """Logs metrics to MLflow, configured through MLflow's usual environment variables."""

    def __init__(self, run_folder: Path, begin: dict[str, Any]) -> None:
        import mlflow

        self._mlflow = mlflow
        identity = _identity(run_folder)
        query = f"tags.arignote_run = '{identity}'"
        earlier: Any = mlflow.search_runs(filter_string=query, output_format="list")
        if earlier:
            # MLflow does not allow parameters to change, so the first start's values are kept.
            mlflow.start_run(earlier[0].info.run_id)
        else:
            mlflow.start_run(run_name=run_folder.name, tags={"arignote_run": identity})
            mlflow.log_params(begin)

    def write(self, step: int, time: float, values: dict[str, float]) -> None:
        self._mlflow.log_metrics(values, step=step)

    def close(self, status: str) -> None:
        self._mlflow.end_run(_MLFLOW_STATUSES.get(status, "FAILED"))


LOGGERS: dict[str, type[ScalarLogger]] = {
    "tensorboard": TensorBoard,
    "wandb": WeightsAndBiases,
    "mlflow": MLflow,
}
"""The logging backends, keyed by the Python package that each requires."""


def require_package(name: str) -> None:
    """Raise a `UserError` if the package for the logging backend `name` is not installed."""
    if name in LOGGERS and find_spec(name) is None:
        raise UserError(
            f"--log {name} requires the {name} package. Install it with `pip install {name}`."
        )


@contextmanager
def logged(name: str, run_folder: Path, tail: EventTail) -> Iterator[None]:
    """Forward the run's metrics to the backend `name` in a thread while the context is active."""
    if name not in LOGGERS:
        yield
        return
    ended = threading.Event()
    arguments = (name, run_folder.resolve(), tail, ended)
    thread = threading.Thread(target=_pass_on, args=arguments, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(_CLOSE_SECONDS)
        if thread.is_alive():
            sys.stderr.write(f"arignote: timed out while sending the remaining metrics to {name}\n")


def _pass_on(name: str, run_folder: Path, tail: EventTail, ended: threading.Event) -> None:
    target: ScalarLogger | None = None
    is_last, status, lost = False, "failed", 0
    try:
        while not is_last:
            is_last = ended.wait(_POLL_SECONDS)
            for event in tail.new():
                if event["event"] == "begin" and target is None:
                    target = LOGGERS[name](run_folder, event)
                # A failed run writes no `end` event, and a resized run continues after one.
                if event["event"] in ("begin", "end"):
                    status = event.get("status", "failed")
                values = scalars(event)
                try:
                    if target is not None and values:
                        target.write(event["step"], event["time"], values)
                except Exception as error:
                    # Keep going, since the server may be reachable again for later values.
                    if not lost:
                        _say(
                            f"failed to send some metrics to {name}, but logging will continue: "
                            f"{error}"
                        )
                    lost += len(values)
        if lost:
            _say(
                f"{lost:,} metric values could not be sent to {name}, but they are still "
                f"available in {EVENTS_FILE}"
            )
        if target is not None:
            target.close(status)
    except Exception as error:
        # A logging failure must not stop the training.
        _say(f"logging to {name} stopped because of an error, but training continues: {error}")


def _say(text: str) -> None:
    sys.stderr.write(f"arignote: {' '.join(text.split())}\n")


def scalars(event: dict[str, Any]) -> dict[str, float]:
    """Extract the scalar metrics to plot from an event, keyed by names such as `train/loss`."""
    values: dict[str, float | None] = {}
    if event["event"] == "step":
        values = {f"train/{name}": event[name] for name in ("loss", "learning_rate")}
        values["train/samples_per_second"] = event["images_per_second"] or None
    elif event["event"] == "epoch":
        values = {f"seconds/{phase}": seconds for phase, seconds in event["seconds"].items()}
        values["train/epoch_loss"] = event.get("loss")
    elif event["event"] == "validation":
        values = {f"validation/{name}": value for name, value in metrics_of(event).items()}
    return {name: value for name, value in values.items() if value is not None}
