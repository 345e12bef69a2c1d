"""The private names of Lightning that we use. It has two packages, each with a Trainer and Fabric.

A connector turns the arguments of a Trainer or a Fabric into a strategy. We patch the connectors,
because LightningCLI and `save_hyperparameters` read the signatures of the public classes.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from typing import Any

from arignote.base.internals.imports import after_import
from arignote.base.internals.patches import Patch

_TRAINERS = ("lightning.pytorch", "pytorch_lightning")
_FABRICS = ("lightning.fabric", "lightning_fabric")
PACKAGES = (*_TRAINERS, *_FABRICS)


class Connector:
    """What a script has asked of a Trainer or a Fabric, just before that chooses its devices."""

    def __init__(self, name: str, inner: Any, choose_devices: Callable[[Any], None]) -> None:
        self.name = name
        self._inner, self._choose_devices = inner, choose_devices
        self.devices = inner._devices_flag
        self.knows_cluster = (
            inner._num_nodes_flag > 1 or inner._cluster_environment_flag is not None
        )

    def keep(self) -> None:
        """Go on with the script's arguments."""
        self._choose_devices(self._inner)

    def spread(self, nodes: int, devices: int, workers_here: int) -> None:
        """Go on as one of `nodes * devices` processes, which are running already."""
        inner = self._inner
        # The script may name GPUs. If this host lacks them, the second try reports any other error.
        with suppress(Exception):
            self._choose_devices(inner)
        if len(inner._parallel_devices) < workers_here:
            inner._devices_flag, inner._parallel_devices = workers_here, []
            self._choose_devices(inner)
        own = inner._parallel_devices
        inner._parallel_devices = [own[index % workers_here] for index in range(devices)]
        inner._num_nodes_flag = nodes
        inner._strategy_flag = _for_running_workers(inner._strategy_flag)
        inner.is_spread_by_arignote = True


def _for_running_workers(strategy: Any) -> Any:
    """Return a strategy like this one that uses all workers, and starts no processes."""
    if isinstance(strategy, str):
        return re.sub(r"^(ddp_(spawn|fork|notebook)|dp$|single_device$)", "ddp", strategy)
    if type(strategy).__name__ in ("SingleDeviceStrategy", "DataParallelStrategy"):
        return "ddp"
    if hasattr(strategy, "_start_method"):
        strategy._start_method = "popen"
    if getattr(strategy, "parallel_devices", None):
        strategy.parallel_devices = None  # The connector has them, and gives ours back.
    return strategy


def watch(connect: Callable[[Connector], None], trains_alone: Callable[[str], None]) -> None:
    """Patch Lightning when the script imports it.

    Args:
        connect: gets each new connector, and must call `keep` or `spread`.
        trains_alone: gets "Trainer" or "Fabric" when one with a single device gets an optimizer.
    """

    def choose_devices(name: str, original: Any, inner: Any) -> None:
        connect(Connector(name, inner, original))

    def set_up(name: str, original: Any, strategy: Any, *arguments: Any, **options: Any) -> Any:
        if getattr(strategy, "world_size", None) == 1:
            trains_alone(name)
        return original(strategy, *arguments, **options)

    choice = "_set_parallel_devices_and_init_accelerator"
    for package in _TRAINERS:
        module = f"{package}.trainer.connectors.accelerator_connector"
        _patch(module, "_AcceleratorConnector", choice, partial(choose_devices, "Trainer"))
        module = f"{package}.strategies.strategy"
        _patch(module, "Strategy", "setup_optimizers", partial(set_up, "Trainer"))
    for package in _FABRICS:
        _patch(f"{package}.connector", "_Connector", choice, partial(choose_devices, "Fabric"))
        module = f"{package}.strategies.strategy"
        _patch(module, "Strategy", "setup_optimizer", partial(set_up, "Fabric"))
        _patch(f"{package}.fabric", "Fabric", "_validate_launched", _launch_first)


def _launch_first(original: Any, fabric: Any) -> None:
    """A script for one device need not call `launch`, without which DDP raises an error."""
    if hasattr(fabric._connector, "is_spread_by_arignote") and not fabric._launched:
        fabric.launch()
    original(fabric)


def _patch(module: str, owner: str, method: str, around: Callable[..., Any]) -> None:
    def wrap(original: Any) -> Any:
        return wraps(original)(lambda *given, **options: around(original, *given, **options))

    def hold() -> None:
        # With a version that lacks the name, the workers train alone, which the run reports.
        with suppress(AttributeError, KeyError):
            Patch(lambda: getattr(sys.modules[module], owner), method, wrap).hold()

    after_import(module, hold)
