"""What `train.logical_workers` means for the other settings, and which of them it excludes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from arignote.base.errors import UserError
from arignote.config.exchange_spec import AUTO, ExchangeSpec
from arignote.config.registry import MODELS
from arignote.config.settings import Launch, Settings

_EXCHANGES = (AUTO, "shm:fp32", "asa:fp32")
_OPTIONS = {"scheme": "weights", "overlap": "on", "factors": "on", "delay": 1}
"""With these options, bsp does not add all gradients of a step in one place."""


def check_logical(settings: Settings) -> None:
    """Raise a UserError unless logical workers can give bitwise identical results everywhere."""
    count, workers, run = settings.train.logical_workers, settings.launch.workers, settings.run
    if not count:
        return
    if workers > count:
        raise UserError(
            f"{workers} workers but only {count} logical workers: use at most -n {count}, or "
            "begin a run with more --logical-workers"
        )
    if run.model in MODELS and MODELS.entry(run.model).target.startswith("models.gan:"):
        raise UserError(
            f"--logical-workers is for an arignote.Model, but {run.model} loads its own data and "
            "updates itself: leave it out"
        )
    prefix = "--logical-workers promises bitwise identical results for any -n, which"
    if run.rule.name != "bsp":
        raise UserError(f"{prefix} the rule {run.rule} cannot give: use bsp")
    for name, value in _OPTIONS.items():
        if getattr(run.rule.options, name) == value:
            raise UserError(f"{prefix} bsp:{name}={value} cannot give: leave that option out")
    if run.exchange.name not in _EXCHANGES:
        raise UserError(
            f"{prefix} {run.exchange.name} cannot give: use --exchange auto, shm or asa"
        )
    if settings.train.batch_norm == "synchronized":
        raise UserError(
            "logical workers run one after another, so train.batch_norm=synchronized cannot join "
            "their batches: use local"
        )


def refuse_other_count(stored: Mapping[str, Any], settings: Settings) -> None:
    """Raise a UserError if a run is resumed with another number of logical workers."""
    before, now = stored.get("train", {}).get("logical_workers", 0), settings.train.logical_workers
    if before != now:
        raise UserError(
            f"this run has {before or 'no'} logical workers, so it cannot have {now or 'none'}: "
            "leave out --logical-workers, or begin a new run with train.weights"
        )


def at_most_logical(settings: Settings) -> Settings:
    """Return `settings` without the workers for which there would be no logical worker."""
    count, launch = settings.train.logical_workers, settings.launch
    if not count or launch.workers <= count:
        return settings
    return settings.model_copy(update={"launch": launch.model_copy(update={"workers": count})})


def launch_for(settings: Settings) -> Launch:
    """Return `launch`, with one thread by default, since their number changes the rounding."""
    launch = settings.launch
    is_fixed = launch.threads or not settings.train.logical_workers
    return launch if is_fixed else launch.model_copy(update={"threads": 1})


def exchange_for(settings: Settings, hosts: int, *, on_cpus: bool) -> ExchangeSpec:
    """Return the exchange of a run; with logical workers, `auto` only chooses shm or asa."""
    given = settings.run.exchange
    needs_messages = settings.train.logical_workers and (hosts > 1 or not on_cpus)
    return ExchangeSpec("asa") if given.is_auto and needs_messages else given
