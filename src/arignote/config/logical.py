"""Validate and adjust the settings of a run that uses logical (virtual) workers.

With `train.logical_workers`, the results are bitwise identical for any number of processes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from arignote.base.errors import UserError
from arignote.config.exchange_spec import AUTO, ExchangeSpec
from arignote.config.registry import MODELS
from arignote.config.settings import Launch, Settings

_EXCHANGES = (AUTO, "shm:fp32", "asa:fp32")
_OPTIONS = {"scheme": "weights", "overlap": "on", "factors": "on", "delay": 1}
"""The `bsp` option values with which a step's gradients are not all summed in one place."""


def check_logical(settings: Settings) -> None:
    """Raise a UserError if the settings prevent bitwise reproducibility with logical workers."""
    count, workers, run = settings.train.logical_workers, settings.launch.workers, settings.run
    if not count:
        return
    if workers > count:
        raise UserError(
            f"the number of workers ({workers}) exceeds the number of logical workers ({count}). "
            f"Pass -n {count} or fewer, or start a new run with a larger value of "
            "--logical-workers."
        )
    if run.model in MODELS and MODELS.entry(run.model).target.startswith("models.gan:"):
        raise UserError(
            f"--logical-workers requires an arignote.Model, but {run.model} loads its own data "
            "and updates its own weights. Remove the option."
        )
    guarantee = "--logical-workers guarantees bitwise identical results for any number of processes"
    if run.rule.name != "bsp":
        raise UserError(
            f"{guarantee}, which is not possible with the rule {run.rule}. Use bsp instead."
        )
    for name, value in _OPTIONS.items():
        if getattr(run.rule.options, name) == value:
            raise UserError(
                f"{guarantee}, which is not possible with bsp:{name}={value}. Remove the {name} "
                "option."
            )
    if run.exchange.name not in _EXCHANGES:
        raise UserError(
            f"{guarantee}, which is not possible with the exchange {run.exchange.name}. Set "
            "--exchange to auto, shm or asa."
        )
    if settings.train.batch_norm == "synchronized":
        raise UserError(
            "train.batch_norm=synchronized does not work with logical workers, because they "
            "process their batches one after another. Set train.batch_norm=local instead."
        )


def refuse_other_count(stored: Mapping[str, Any], settings: Settings) -> None:
    """Raise a UserError if a run is resumed with a different number of logical workers."""
    before, now = stored.get("train", {}).get("logical_workers", 0), settings.train.logical_workers
    if before != now:
        raise UserError(
            f"this run was started with {before or 'no'} logical workers and cannot be resumed "
            f"with {now or 'none'}. Remove --logical-workers, or start a new run from its weights "
            "by setting train.weights."
        )


def at_most_logical(settings: Settings) -> Settings:
    """Return `settings` with the number of workers capped at the number of logical workers."""
    count, launch = settings.train.logical_workers, settings.launch
    if not count or launch.workers <= count:
        return settings
    return settings.model_copy(update={"launch": launch.model_copy(update={"workers": count})})


def launch_for(settings: Settings) -> Launch:
    """Return the launch settings, defaulting to one thread if the run uses logical workers.

    The number of threads affects floating-point rounding.
    """
    launch = settings.launch
    is_fixed = launch.threads or not settings.train.logical_workers
    return launch if is_fixed else launch.model_copy(update={"threads": 1})


def exchange_for(settings: Settings, hosts: int, *, on_cpus: bool) -> ExchangeSpec:
    """Return the run's exchange. With logical workers, `auto` is restricted to `shm` or `asa`."""
    given = settings.run.exchange
    needs_messages = settings.train.logical_workers and (hosts > 1 or not on_cpus)
    return ExchangeSpec("asa") if given.is_auto and needs_messages else given
