"""Whether a run goes on after its workers have failed again and again."""

from __future__ import annotations

import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from arignote.base.failure import FailureReport
from arignote.config.settings import Settings
from arignote.launch import train
from arignote.launch.flavors.base import Death
from arignote.launch.outcome import Outcome

KILLED = Outcome(1, death=Death(signal.SIGKILL, rank=1))


@pytest.fixture
def goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """goes_on(outcome, step): whether a run does after its workers had begun at `step`.

    `stepped`: whether they have recorded a step since.
    """
    monkeypatch.setattr(train, "_PAUSES", (0.0, 0.0, 0.0))
    display: Any = SimpleNamespace(ended=False)
    decisions = train.Training(tmp_path, Settings(), display, [])

    def decide(outcome: Outcome, step: int, *, stepped: bool = True) -> bool:
        display.begun, display.stepped = {"steps": step}, stepped
        return decisions.goes_on(outcome)

    return decide


def uncaught(name: str) -> Outcome:
    message = f"Traceback\nRuntimeError: {name}"
    return Outcome(
        1, report=FailureReport(rank=0, host="a", exit_code=1, message=message, expected=False)
    )


def test_a_run_that_gets_no_further_ends(goes_on: Any) -> None:
    assert [goes_on(KILLED, 7) for _ in range(4)] == [True, True, True, False]


def test_a_run_that_gets_further_goes_on(goes_on: Any) -> None:
    assert all(goes_on(KILLED, step) for step in range(20))


def test_an_error_that_comes_back_ends_the_run(goes_on: Any) -> None:
    assert [goes_on(uncaught(name), 7) for name in ("one", "other", "other")] == [True, True, False]


def test_only_in_a_new_run_an_error_in_the_first_step_is_final(goes_on: Any) -> None:
    assert not goes_on(uncaught("one"), 0, stepped=False)
    assert goes_on(KILLED, 0)
    assert goes_on(uncaught("other"), 7, stepped=False)
