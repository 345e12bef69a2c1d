"""The events of a run, and its summary.

Since format 3, the summary and each event `start` state their `format`. A resumed run has events of
several formats in one file, and readers may begin anywhere in it, so each event is upgraded by what
it lacks.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from arignote.formats import FORMAT, require_known

_METRICS = ("loss", "error", "error_top5", "accuracy")
"""The metrics of every validation in format 1."""
_UNKNOWN_PLACEMENT = dict.fromkeys(("processor", "threads", "torch_version"), "unknown")


class EventUpgrader:
    """Upgrades the events of one file, in their order."""

    def __init__(self, what: object) -> None:
        self._what = what
        self._bytes_per_step: float | None = None
        """What worker 0 has sent on average. Format 1 counted it only in the events `step`."""

    def upgrade(self, event: dict[str, Any]) -> dict[str, Any]:
        """Add what the event lacks of today's format, and return it.

        Raises:
            UserError: the event has a newer format.
        """
        if event["event"] == "start" and "format" in event:
            require_known(event["format"], self._what)
        # A damaged event stays as it is, for its reader to refuse.
        with suppress(ArithmeticError, AttributeError, LookupError, TypeError, ValueError):
            self._complete(event)
        return event

    def _complete(self, event: dict[str, Any]) -> None:
        kind = event["event"]
        if kind == "placement":
            for worker in event["workers"]:
                worker.update(_UNKNOWN_PLACEMENT | worker)
        elif kind == "validation" and "metrics" not in event:
            event["metrics"] = [name for name in _METRICS if name in event]
        elif kind == "step":
            self._bytes_per_step = event["wire_bytes"] / event["step"]
        elif kind == "begin":
            self._estimate_bytes(event, event["steps"])
        elif kind == "epoch" and "samples" not in event:
            event["samples"] = round(event["images_per_second"] * sum(event["seconds"].values()))
            self._estimate_bytes(event, event["step"])

    def _estimate_bytes(self, event: dict[str, Any], steps: int) -> None:
        if self._bytes_per_step is not None:
            event.setdefault("wire_bytes", round(self._bytes_per_step * steps))


def upgrade_summary(summary: dict[str, Any], what: object) -> dict[str, Any]:
    """Return the content of summary.json in today's format.

    Raises:
        UserError: it has a newer format.
    """
    require_known(summary.get("format", FORMAT), what)
    loading = summary.get("loading")
    if loading and "advice" not in loading:
        # The launcher of format 1 printed its advice, but did not store it.
        summary = {**summary, "loading": {**loading, "advice": ""}}
    return {**summary, "format": FORMAT}
