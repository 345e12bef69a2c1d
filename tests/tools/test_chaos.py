"""The plan of `arignote chaos`, and what it reads in the events of a run."""

from __future__ import annotations

import re
from contextlib import nullcontext
from importlib import import_module
from itertools import chain
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from arignote.base.errors import failed
from arignote.engine.faults import KINDS, POINTS, TWO, VARIABLE
from arignote.recorder.events import append_event
from arignote.tools.chaos import chaos, make_plan, miscount

REFERENCE: Any = SimpleNamespace(workers=3, steps=100)


def test_the_same_seed_gives_the_same_faults() -> None:
    first, again, other = (make_plan(REFERENCE, faults=5, seed=s, kinds=KINDS) for s in (1, 1, 2))
    assert first == again != other


def test_the_methods_of_all_points_exist() -> None:
    for method in chain(*POINTS.values()):
        module, _, path = method.partition(":")
        assert callable(attrgetter(path)(import_module(module)))


def test_two_at_once_are_killed_at_the_same_place() -> None:
    one, other = make_plan(REFERENCE, faults=1, seed=0, kinds=[TWO])
    assert (one.id, other.id, one.kind) == (0, 1, "kill")
    assert one.rank != other.rank
    places = [(fault.step, fault.point, fault.moment, fault.kind) for fault in (one, other)]
    assert places[0] == places[1]


def test_a_run_that_fails_shows_its_faults(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def train(arguments: Any, out: Path, variables: dict[str, str], is_script=False) -> Any:
        if out.parent.name != "reference":
            Path(variables[VARIABLE], "fault-0").touch()
            raise failed("no room")
        return SimpleNamespace(workers=1, steps=100, rule="bsp")

    monkeypatch.setattr("arignote.tools.chaos.train", train)
    monkeypatch.setattr("arignote.tools.chaos.one_fork_server", lambda: nullcontext({}))
    assert not chaos([], faults=1, seed=1, runs=1, kinds=["exit"])
    assert re.match(r"the run failed: no room\n +0.00 s  exit of worker 0", capsys.readouterr().out)


def test_the_disturbed_run_gets_the_link_rate_of_the_undisturbed_one(monkeypatch) -> None:
    given = []

    def train(arguments, out, variables, is_script=False):
        given.append(arguments)
        if out.parent.name != "reference":
            Path(variables[VARIABLE], "fault-0").touch()
            raise failed("enough")
        out.mkdir()
        append_event(out, "traffic", link_mbit=100)
        return SimpleNamespace(workers=1, steps=100, rule="bsp")

    monkeypatch.setattr("arignote.tools.chaos.train", train)
    monkeypatch.setattr("arignote.tools.chaos.one_fork_server", lambda: nullcontext({}))
    chaos(["digits-cnn"], faults=1, seed=1, runs=1, kinds=["exit"])
    assert given[1] == ["--set", "launch.link_mbit=100", *given[0]]


def begin(epoch: int, step: int) -> dict[str, Any]:
    return {"event": "begin", "epoch": epoch, "steps": step}


def steps(*numbers: int) -> list[dict[str, Any]]:
    return [{"event": "step", "step": number, "own_steps": number} for number in numbers]


def epoch(number: int, samples: int) -> dict[str, Any]:
    return {"event": "epoch", "epoch": number, "samples": samples}


def test_repeated_steps_count_once() -> None:
    # The state of step 2 was saved before its epoch was over.
    first = [begin(0, 0), *steps(1, 2), epoch(1, 64), *steps(3)]
    again = [begin(0, 2), epoch(1, 64), *steps(3, 4), epoch(2, 64)]
    assert miscount([*first, *again], 4, [64, 64]) == ""
    missed = miscount([*first, begin(0, 2), *steps(4)], 4, [64, 64])
    assert (
        missed == "worker 0 took 4 steps, but its event log has 3 step records for 3 distinct steps"
    )
    missed = miscount([*first, *again[:-1]], 4, [64, 64])
    assert missed == "the samples per epoch were [64], but the fault-free run had [64, 64]"
