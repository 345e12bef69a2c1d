"""What `arignote watch` shows, and when it ends."""

from __future__ import annotations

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
