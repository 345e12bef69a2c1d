"""What `arignote watch` shows, and when it ends."""

from __future__ import annotations

import math

import pytest
from made_run import events, write_run

from arignote.base.errors import UserError
from arignote.tools.views import watch as module
from arignote.tools.views.watch import watch


def test_one_plain_snapshot_without_a_terminal(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    made = events(model="net\x1b]0;hostile\x07")
    made.insert(5, {"event": "warning", "time": 3, "message": "slow disk"})
    spent = next(event for event in made[::-1] if event["event"] == "epoch")["worker_seconds"]
    spent["calc"][1] = 9.0
    watch(write_run(tmp_path / "one", made), lambda: True)
    out = capsys.readouterr().out
    for text in ("one: finished", "epoch 3/3", "accuracy", "3.0 s  slow disk"):
        assert text in out
    stragglers = [line for line in out.splitlines() if "straggler" in line]
    assert [line.split()[:2] for line in stragglers] == [["worker", "1"]]
    assert "\x1b" not in out


@pytest.mark.parametrize("ends", ["finished", "killed", "Ctrl-C"])
def test_in_a_terminal_it_ends_with_the_run(tmp_path, capsys, monkeypatch, ends):
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "40", "LINES": "9"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(module, "_QUIET_SECONDS", 0)

    def has_launcher():
        if ends == "Ctrl-C":
            raise KeyboardInterrupt
        return False

    watch(write_run(tmp_path / "one", events()[: None if ends == "finished" else -1]), has_launcher)
    out = capsys.readouterr().out
    assert out.count("epoch 3/3") == 2, "once on the alternate screen, once to stay"


def test_runs_that_have_not_begun(tmp_path, capsys):
    with pytest.raises(
        UserError, match=r"none is not a run directory, because it has no events\.jsonl"
    ):
        watch(tmp_path / "none", lambda: True)
    (tmp_path / "config.toml").touch()
    watch(tmp_path, lambda: True)
    assert "training has not begun yet" in capsys.readouterr().out


def test_the_axis_has_a_name_and_round_ticks(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    watch(write_run(tmp_path / "one", events(steps=70, epochs=7)), lambda: True)
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[lines.index(["epoch"] * 2) - 1] == ["2", "4", "6"] * 2


def chart(label, values, width=40, height=9):
    points = list(enumerate(values, 1))
    return module._chart({label: points}, "step", width, height).plain.splitlines()


@pytest.mark.parametrize(
    ("label", "values", "expected"),
    [
        ("training", [100, 1], ["100.0", "10.0", "1.0"]),
        ("training", [0.3], ["0.548", "0.300", "0.164"]),
        ("training", [6, 0], ["6", "3", "0"]),
        ("validation", [7, 1], ["7", "4", "1"]),
        ("speed", [60, 60], ["60", "30", "0"]),
    ],
)
def test_top_middle_and_bottom_of_the_y_axis(label, values, expected):
    rows = ["".join(filter(str.isascii, row)).strip() for row in chart(label, values)]
    assert rows[:7:3] == expected


@pytest.mark.parametrize("label", ["training", "validation", "speed"])
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, 1e308])
def test_charts_skip_values_that_cannot_be_drawn(label, value):
    assert chart(label, [2, 1, value]) == chart(label, [2, 1])
    assert chart(label, [value]) == chart(label, [])


@pytest.mark.parametrize("values", [[], [1], [0, 0], [2, 1], [1e299, 1e-299], [1, 1 + 1e-15]])
@pytest.mark.parametrize("width", [-1, 0, 1, 4, 5, 40, 300])
def test_charts_have_the_requested_size(values, width, capfd):
    rows = chart("training", values, width)
    assert [len(row) for row in rows] == ([width] * 9 if width > 0 else [])
    assert capfd.readouterr() == ("", "")
