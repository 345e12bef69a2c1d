"""Combine the metrics that the workers of a single-device Lightning script have logged.

Each worker sees only a part of the validation or test data, and the script does not expect that.
Lightning's `sync_dist` needs one collective for each name, and hangs if a worker has not logged
that name. So we gather the names together with their values and weights.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from arignote.drop_in.frameworks.json_collectives import all_gather_json

if TYPE_CHECKING:
    from arignote.base.internals.lightning_results import Epoch, Logged

_REDUCTIONS: dict[str, Callable[[Sequence[float]], float]] = {"min": min, "max": max}


class AcrossWorkers:
    """Combines values over the default process group; implements `lightning_results.Combiner`."""

    def epoch(self, own: Epoch) -> Epoch:
        """Return what one device would have logged for the batches of all workers."""
        epochs: list[Epoch] = all_gather_json(own)
        by_key: dict[str, list[Logged]] = {}
        for epoch in epochs:
            for key, logged in epoch["logged"].items():
                by_key.setdefault(key, []).append(logged)
        loaders = {index for epoch in epochs for index in epoch["loaders"]}
        return {
            "logged": {key: _combined(parts) for key, parts in by_key.items()},
            # A worker without batches reports None, even if there are several data loaders.
            "loaders": [*sorted(index for index in loaders if index is not None)] or [None],
        }

    def monitored(self, own: float | None) -> float | None:
        """Return the mean over the workers that have a value, or None if no worker has one."""
        values = [value for value in all_gather_json(own) if value is not None]
        return sum(values) / len(values) if values else None


def _combined(parts: Sequence[Logged]) -> Logged:
    values = [part["value"] for part in parts]
    reduce = _REDUCTIONS.get(parts[0]["reduction"], sum)
    value = math.nan if any(map(math.isnan, values)) else reduce(values)
    return {**parts[0], "value": value, "weight": sum(part["weight"] for part in parts)}
