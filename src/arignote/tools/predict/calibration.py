"""Gather the inputs of `arignote predict`: network speed and timings from local or past runs."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from arignote.base.errors import UserError, failed
from arignote.base.topology import processor_name
from arignote.config.load import read_config
from arignote.config.settings import Settings
from arignote.launch.script import prepare_bench, run_script
from arignote.tools.predict.formulas import (
    CodecCosts,
    Costs,
    Gradient,
    SwitchPort,
    expected_maximum,
)
from arignote.tools.views.history import read_histories, refuse_damage

_PAYLOAD = 1448 / 1514
"""The fraction of an Ethernet frame that is TCP payload."""
_UNITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9, "us": 1e-6, "ms": 1e-3, "s": 1.0}
_NUMBER = r"(\d{1,9}(?:\.\d{1,9})?)"
_LATENCY_SECONDS = 50e-6


def parse_link(text: str) -> SwitchPort:
    """Parse a network description of the form `RATE[,LATENCY]`, such as `1gbit,50us`.

    Raises:
        UserError: `text` has a different format, or the rate is 0.
    """
    match = re.fullmatch(rf"{_NUMBER}([kmg]bit)(?:,{_NUMBER}([um]?s))?", text.lower(), re.ASCII)
    if match is None or not float(match[1]):
        raise UserError(
            f"--link: got {text!r}, but expected a bandwidth and a latency, such as 1gbit,50us"
        )
    latency = float(match[3]) * _UNITS[match[4]] if match[3] else _LATENCY_SECONDS
    return SwitchPort(float(match[1]) * _UNITS[match[2]] / 8 * _PAYLOAD, latency)


def measure_costs(
    settings: Settings, codecs: Iterable[str], seconds: float
) -> tuple[Costs, dict[str, str]]:
    """Launch workers on this machine and measure the time of each part of a training step.

    Returns:
        The costs, and an error message for each codec that cannot be used with the model.

    Raises:
        ArignoteError: the model cannot be trained.
    """
    sys.stderr.write(
        "arignote: starting the workers, building the model and compiling the codecs. This may "
        f"take a minute, after which the measurement runs for {seconds:g} s.\n"
    )
    with TemporaryDirectory(prefix="arignote-") as folder:
        out = Path(folder, "costs.json")
        options = {"codecs": list(dict.fromkeys(codecs)), "seconds": seconds, "out": str(out)}
        code = run_script(settings.launch, prepare_bench("costs", settings, options))
        if code > 128:
            raise KeyboardInterrupt
        if not out.exists():
            raise failed(
                f"the workers exited with code {code} before they finished any measurements"
            )
        found = json.loads(out.read_text())
    refused = found.pop("refused")
    found["codecs"] = {name: CodecCosts(*values) for name, values in found["codecs"].items()}
    found["gradients"] = [Gradient(*values) for values in found["gradients"]]
    return Costs(**found), refused


@dataclass(frozen=True)
class Calibration:
    """Timings from an earlier run that calibrate a prediction. Unknown values are None."""

    busy_seconds: float | None
    """Seconds per step for data, forward, backward and update."""
    update: str
    """The name of the `Costs` field that corresponds to the earlier run's optimizer update."""
    spread: float | None
    warnings: list[str]

    def apply(self, costs: Costs) -> Costs:
        """Return a copy of `costs` that is rescaled to match the timings of the earlier run."""
        if self.spread is not None:
            costs = replace(costs, spread=self.spread)
        if self.busy_seconds is None:
            return costs
        # Keep the locally measured ratio of compute time to update time.
        factor = self.busy_seconds / (costs.compute_seconds + getattr(costs, self.update))
        return replace(
            costs,
            compute_seconds=factor * costs.compute_seconds,
            update_seconds=factor * costs.update_seconds,
            local_update_seconds=factor * costs.local_update_seconds,
            shared_update_seconds=factor * costs.shared_update_seconds,
        )


def read_calibration(run_folder: Path, settings: Settings) -> Calibration:
    """Read the compute timings of an earlier run, which may be unfinished, to calibrate against.

    Raises:
        UserError: the run is not from `arignote train`, or has recorded too few steps.
    """
    with refuse_damage([run_folder]):
        (history,), config = read_histories([run_folder]), read_config(run_folder)
        begin = history.begin
        if begin.get("logical_workers"):
            raise UserError(
                f"--calibrate cannot use {run_folder}, because each of its steps includes the "
                "batches of several logical workers. Use a run without --logical-workers."
            )
        # Use the steps since the last restart. The first one warms up and only marks the start.
        steps = [step for step in history.steps if step["time"] > begin["time"]]
        if len(steps) < 2:
            raise UserError(
                f"--calibrate cannot use {run_folder}, because it has recorded too few steps "
                "since it last started. Let it train for a few more seconds."
            )
        first, last = steps[0], steps[-1]
        spent = {phase: value - first["seconds"][phase] for phase, value in last["seconds"].items()}
        busy = spent["calc"] + spent["wait"]
        seconds = busy / (last["own_steps"] - first["own_steps"])
        workers = history.facts["placement"]["workers"]
        is_bsp = begin["rule"].partition(":")[0] == "bsp" and len(workers) > 1
        one_host = len({worker["host"] for worker in workers}) == 1
        # Across hosts, `sync` also includes network time, so it says nothing about the spread.
        spread = None
        if is_bsp and one_host:
            # Prefer an epoch, which averages over the workers. Worker 0 may be the slowest.
            phases = history.epochs[-1]["seconds"] if history.epochs else spent
            waiting = phases["sync"] / (phases["calc"] + phases["wait"])
            spread = waiting / expected_maximum(len(workers))
        how = history.facts.get("exchange", {}).get("update", "")
        shares = how.startswith(("one copy", "each worker updates its part"))
        update = "shared_update" if shares else "update" if is_bsp else "local_update"
        warnings, run_processor = [], workers[0]["name"] or workers[0]["processor"]
        if not run_processor.startswith(processor_name()):
            warnings.append(
                f"ran on {run_processor}, but the codecs are timed on this machine's "
                f"{processor_name()}"
            )
        ours = (settings.run.model, settings.train.batch_size, settings.run.data)
        theirs = (begin["model"], config["train"]["batch_size"], begin["data"])
        if theirs[:2] != ours[:2]:
            seconds = spread = None
            warnings.append(
                f"trained {theirs[0]} with batch size {theirs[1]} instead of {ours[0]} with batch "
                f"size {ours[1]}, so its timings are ignored"
            )
        elif theirs != ours:
            warnings.append(f"trained on {theirs[2]}, not on {ours[2]}")
    lines = [f"{run_folder} {warning}" for warning in warnings]
    return Calibration(seconds, f"{update}_seconds", spread, lines)
