"""Patches that let Arignote replace the values that a LightningModule has logged for an epoch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypedDict

from arignote.base.internals.lightning import TRAINERS, is_single_device_script, patch_method
from arignote.base.lazy import torch

_SETTINGS = "fx", "name", "prog_bar", "logger", "on_step", "add_dataloader_idx", "dataloader_idx"
_RESULTS = "trainer.connectors.logger_connector.result"


class Logged(TypedDict):
    """What a worker has logged under one name in an epoch. It can be serialized as JSON."""

    reduction: str
    """One of "mean", "sum", "min" and "max"."""
    value: float
    """The reduced value. For a mean, this is the weighted sum."""
    weight: float
    settings: dict[str, Any]
    """The arguments of `self.log`, for a worker that has not logged this name."""


class Epoch(TypedDict):
    """What a worker has logged in an evaluation epoch, or the combination of all workers' logs."""

    logged: dict[str, Logged]
    loaders: list[int | None]
    """The indices of the data loaders that have ended. The only data loader has the index None."""


class Combiner(Protocol):
    """Combines the workers' values. All ranks must call these methods."""

    def epoch(self, own: Epoch) -> Epoch:
        """Return what all workers have logged together."""

    def monitored(self, own: float | None) -> float | None:
        """Return the common value for a scheduler that monitors a metric."""


def combine_with(combiner: Combiner) -> None:
    """Make the Trainers of single-device scripts combine their metrics with `combiner`."""
    for package in TRAINERS:
        _Patches(package, combiner).hold()


class _Patches:
    def __init__(self, package: str, combiner: Combiner) -> None:
        self._package = package
        self._combiner = combiner
        self._loaders: list[int | None] = []
        self._store: Callable[[], None] | None = None
        """Lightning's postponed call that publishes the metrics of the current data loader."""
        self._added: list[str] = []
        """The keys of the results that only other workers have logged."""

    def hold(self) -> None:
        evaluation = "loops.evaluation_loop", "_EvaluationLoop"
        logging = "trainer.connectors.logger_connector.logger_connector", "_LoggerConnector"
        training = "loops.training_epoch_loop", "_TrainingEpochLoop"
        places: list[tuple[str, str, str, Callable[..., Any]]] = [
            (*evaluation, "_store_dataloader_outputs", self._after_loader),
            (*evaluation, "on_run_end", self._after_batches),
            (*logging, "on_epoch_end", self._after_hooks),
            (*training, "_get_monitor_value", self._monitored),
        ]
        for module, owner, method, around in places:
            patch_method(f"{self._package}.{module}", owner, method, partial(_if_spread, around))

    def _after_loader(self, trainer: Any, call: Callable[[], None]) -> None:
        # A worker may have no batches of some loader, so a collective here could hang.
        trainer._logger_connector.epoch_end_reached()
        self._loaders.append(trainer._results.dataloader_idx)
        self._store = call

    def _after_batches(self, trainer: Any, call: Callable[[], Any]) -> Any:
        """Combine the batches' metrics before the hooks at the end of the epoch can read them."""
        results, loaders, store = trainer._results, self._loaders, self._store
        self._loaders, self._store = [], None
        if store is None:
            return call()
        try:
            for index in self._combine(results, loaders):
                results.dataloader_idx = index
                store()
            return call()
        finally:
            # This worker may log these names later, and Lightning would compare all arguments.
            while self._added:
                results.pop(self._added.pop(), None)

    def _after_hooks(self, trainer: Any, call: Callable[[], None]) -> None:
        """Combine what hooks such as `on_validation_epoch_end` have logged."""
        if trainer.evaluating or trainer.sanity_checking:
            self._combine(trainer._results, [])
        call()

    def _monitored(self, _: Any, call: Callable[[], Any]) -> Any:
        """Keep the learning rates equal, even if a scheduler monitors a training metric."""
        own = call()
        common = self._combiner.monitored(None if own is None else float(own))
        return None if common is None else torch.tensor(common, dtype=torch.float64, device="cpu")

    def _combine(self, results: Any, loaders: list[int | None]) -> list[int | None]:
        """Set each result's cached value. Its state stays local, so this can be repeated."""
        own = {key: _logged(result) for key, result in results.items() if _is_combinable(result)}
        common = self._combiner.epoch({"logged": own, "loaders": loaders})
        for key, logged in common["logged"].items():
            if key not in results:
                results[key] = self._new_result(logged)
                self._added.append(key)
            result = results[key]
            value = torch.tensor(logged["value"], dtype=torch.float64, device="cpu")
            if logged["reduction"] == "mean":
                value = value / logged["weight"]
            result._computed, result.has_reset = value.to(result.value), False
        return common["loaders"]

    def _new_result(self, logged: Logged) -> Any:
        module = sys.modules[f"{self._package}.{_RESULTS}"]
        meta = module._Metadata(reduce_fx=logged["reduction"], **logged["settings"])
        meta.sync = module._Sync()
        return module._ResultMetric(meta, True)


def _if_spread(around: Callable[..., Any], original: Any, owner: Any, *given: Any) -> Any:
    call = partial(original, owner, *given)
    return (
        around(owner.trainer, call) if is_single_device_script(owner.trainer.strategy) else call()
    )


def _is_combinable(result: Any) -> bool:
    # A torchmetrics object synchronizes itself, and so does a value with its own process group.
    is_plain = result.is_tensor and result.meta.sync.group is None
    return bool(is_plain and result.meta.on_epoch and not result.has_reset)


def _logged(result: Any) -> Logged:
    meta = result.meta
    return {
        "reduction": meta.reduce_fx.__name__,
        "value": float(result.value),
        "weight": float(result.cumulated_batch_size) if meta.is_mean_reduction else 0.0,
        "settings": {name: getattr(meta, name) for name in _SETTINGS},
    }
