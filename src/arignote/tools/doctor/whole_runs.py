"""The end-to-end tests of `arignote doctor --train`, launched the same way as a user's run.

A run's `difference` is the distance between its weights and the weights of a single-process CPU
reference run, divided by how far the reference weights moved during training.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file

from arignote.base.errors import failed
from arignote.config.load import nest, resolve
from arignote.config.settings import Launch
from arignote.engine import faults
from arignote.launch.script import prepare_script, run_script
from arignote.launch.train import train
from arignote.launch_common.script_rule import rule_variables
from arignote.recorder.events import read_events

TOLERANCE = 0.05
"""The tolerance for `difference`: far above bf16 rounding, and far below the effect of a lost step
or a missing gradient.
"""
REFERENCE = "reference"
"""The directory of the single-process reference run."""
SCRIPTS = {"a DDP script": "ddp_script", "an FSDP script": "fsdp_script"}
NOT_SHARED = "is not visible on all hosts"
"""Part of the error that the workers raise if they do not share the test's directory."""
BATCH = 4
_STEPS, _KILLED_AT = 8, 4


def settings_for(workers: int) -> dict[str, Any]:
    """Return the test run's settings by dotted name, leaving device-dependent settings unset."""
    return {
        "run.model": "arignote.tools.doctor.model:Probe",
        "run.data": f"synthetic:3x16x16,10,train={_STEPS * BATCH * workers},validation={workers}",
        "train.epochs": 1,
        "train.batch_size": BATCH,
        "train.timeout_seconds": 60,
        "optimizer.learning_rate": 0.02,
        "optimizer.momentum": 0.9,
        "schedule.scaling": "none",
    }


def try_defaults(launch: Launch, folder: Path, moved: float, *, kills: bool) -> dict[str, Any]:
    """Run `arignote train`, compare its weights with the reference run, and return a report row.

    Args:
        folder: a new directory next to `REFERENCE`.
        moved: how far the weights moved in the reference run.
        kills: whether to kill the last worker halfway through, to test restarts.

    Raises:
        ArignoteError: the run failed or restarted unexpectedly, or the worker was not killed.
        KeyboardInterrupt: this process was asked to stop.
    """
    # Synthetic images need no loader process, but image files use one by default, so test it.
    given = settings_for(launch.workers) | {"loading.loaders": 1}
    launch = launch.model_copy(update={"restarts": 1})
    settings = resolve([("", nest(given, "")), ("", {"launch": launch.model_dump()})])
    run = folder / faults.RUN
    folder.mkdir()
    if kills:
        kill = faults.Fault(0, launch.workers - 1, _KILLED_AT, "update", "before", "kill")
        faults.write_plan(folder, [kill])
        os.environ[faults.VARIABLE] = str(folder)
    try:
        check_exit(train(settings, run, resume=False))
    finally:
        os.environ.pop(faults.VARIABLE, None)
    last = {event["event"]: event for event in read_events(run)}
    if "restart" in last and not kills:
        raise failed(f"the run restarted unexpectedly: {last['restart']['reason']}")
    if kills and not faults.happened(folder):
        raise failed("the test did not kill a worker, so restarting was not tested")
    how = [last["begin"]["exchange"], last.get("exchange", {}).get("update", "")]
    if kills:
        how = ["from the copy in memory" if "resume" in last else "from the beginning"]
    distance = np.linalg.norm(_weights(run) - _weights(folder.with_name(REFERENCE)))
    return {"difference": float(distance / moved), "how": "; ".join(filter(None, how))}


def try_script(name: str, launch: Launch, devices: Sequence[str]) -> None:
    """Run one of doctor's test scripts as `arignote run --rule bsp` would.

    Raises:
        ArignoteError: the run has failed.
        KeyboardInterrupt: this process was asked to stop.
    """
    words = ["-m", f"arignote.tools.doctor.{name}", *devices]
    launched = prepare_script(launch, words, rule_variables("bsp", "auto", launch))
    check_exit(run_script(launch, launched))


def check_exit(code: int) -> None:
    """Raise an error for a nonzero exit code, or KeyboardInterrupt if a signal ended the run."""
    if code >= 128:
        raise KeyboardInterrupt
    if code:
        raise failed(f"exit code {code}")


def _weights(run: Path) -> np.ndarray[Any, Any]:
    """Return the final weights of a run as one vector, without importing torch."""
    tensors = load_file(max(run.glob("checkpoints/step-*/weights.safetensors")))
    return np.concatenate([tensors[key].ravel() for key in sorted(tensors)])
