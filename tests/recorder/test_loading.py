"""What a run says about the loading of its data."""

from __future__ import annotations

import re
from typing import Any

import pytest

from arignote.recorder.summary import loading_summary


def worker(**changes: Any) -> dict[str, Any]:
    """One worker that waited 2 of 10 seconds, with a loader that was busy for 20."""
    seconds = {"read": 1.0, "decode": 16.0, "augment": 1.0, "copy": 2.0}
    facts = {"loaders": 1, "restarts": 0, "seconds": seconds, "steps": 100}
    return {**facts, "wait_seconds": 2.0, "step_seconds": 10.0, **changes}


def test_costs_are_summed_over_the_workers() -> None:
    assert loading_summary([]) is None
    loading = loading_summary([worker(restarts=1), worker(), worker(restarts=2)])
    assert loading is not None
    assert (loading["loaders"], loading["restarts"], loading["seconds"]["decode"]) == (1, 3, 48.0)


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        # 20 s of loading in the 8 s in which the worker does not wait.
        (
            {},
            "the workers spent 20% of their time waiting for data, and the decode stage "
            "accounts for 80% of the loading time. Pass --loaders 3 to load data faster.",
        ),
        (
            {"loaders": 0, "seconds": {"read": 2.0}},
            "the read stage accounts for 100% of the loading time. Pass --loaders 1 to load "
            "data faster.",
        ),
        ({"loaders": 3}, "of the loading time. Adding loaders would not help"),
        ({"wait_seconds": 0.4}, "$"),
        ({"steps": 10_000}, "$"),
        ({"seconds": {"read": 0.0}}, "$"),
        ({"step_seconds": 0.0, "wait_seconds": 0.0}, "$"),
    ],
)
def test_advice(changes: dict[str, Any], line: str) -> None:
    loading = loading_summary([worker(**changes)] * 2)
    assert loading is not None
    assert re.search(f"^{line}" if line == "$" else line, loading["advice"])
