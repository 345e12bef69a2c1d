"""Store a run's events in bounded memory by downsampling them as the run grows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import groupby
from typing import Any

Event = dict[str, Any]
MOST_EVENTS = 12_000


class Series(list[Event]):
    """A list of events in step order that downsamples itself when it grows too long.

    Beyond `MOST_EVENTS` events, the run is split into equal intervals. Each interval keeps only its
    first and last event and the events with the minimum and maximum of each curve, so no spike is
    lost. Sums stay exact, because an interval's last event stores the `totals` of the interval.

    Args:
        curves: the names of the values whose extremes are kept.
        summed: a function that returns the values of an event that should be summed.
    """

    def __init__(self, curves: Iterable[str], summed: Callable[[Event], dict[str, float]]) -> None:
        super().__init__()
        self._curves, self._summed = tuple(curves), summed

    def totals(self, event: Event) -> dict[str, float]:
        """Return the sums and the event `count` that `event` contributes to the series.

        After downsampling, one event may carry the totals of several discarded events.
        """
        found: dict[str, float] | None = event.get("totals")
        return {"count": 1, **self._summed(event)} if found is None else found

    def total(self, name: str) -> float:
        """Return the sum of the value `name` over all added events, including discarded events."""
        return sum(self.totals(event).get(name, 0) for event in self)

    def add(self, event: Event) -> None:
        """Append an event, and downsample the series if it has become too long."""
        self.append(event)
        if len(self) > MOST_EVENTS:
            parts = MOST_EVENTS // (4 * len(self._curves) + 4)
            first, width = self[0]["step"], (event["step"] - self[0]["step"]) / parts or 1
            groups = groupby(self, lambda each: (each["step"] - first) // width)
            self[:] = [kept for _, part in groups for kept in self._thin_part(list(part))]

    def _thin_part(self, part: list[Event]) -> list[Event]:
        places, sums = {0, len(part) - 1}, Counter[str]()
        for name in self._curves:
            values = [(each[name], i) for i, each in enumerate(part) if each.get(name) is not None]
            places |= {min(values)[1], max(values)[1]} if values else set()
        for event in part:
            sums.update(self.totals(event))
            event["totals"] = {}
        part[-1]["totals"] = dict(sums)
        return [part[place] for place in sorted(places)]
