"""Names that users choose stay text, and long runs are read in bounded memory."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from arignote import cli
from arignote.base.errors import UserError
from arignote.base.files import for_shell
from arignote.formats.events import metrics_of
from arignote.launch.batch import script
from arignote.recorder.events import read_events
from arignote.tools.views import series
from arignote.tools.views.curves import running_means
from arignote.tools.views.history import History, read_histories
from arignote.tools.views.plots import plot_runs
from arignote.tools.views.report import write_report

NAMES = ["time", "epoch", "elapsed", "step", "samples", "event", "self", "accuracy", "metric:x"]
MODEL = f"""
from arignote.models.digits import DigitsMLP

class Named(DigitsMLP):
    def metrics(self, outputs, batch):
        return {{name: number / 16 for number, name in enumerate({NAMES})}}
"""


def test_metrics_and_runs_of_any_name(train, tmp_path):
    (tmp_path / "named.py").write_text(MODEL)
    folder = tmp_path / "_cost $5_$6 好"
    settings = {"run.model": f"{tmp_path}/named.py:Named", "run.data": "digits"}
    settings["train.epochs"] = 2
    result = train(1, settings, folder=folder.name)
    expected = {name: number / 16 for number, name in enumerate(NAMES)}
    last = read_histories([folder])[0].validations[-1]
    assert expected.items() <= metrics_of(last).items()
    assert expected.items() <= result.summary["metrics"].items()
    assert (last["epoch"], last["samples"], last["time"] > 1e9) == (2, 360, True)
    train(1, {"train.steps": 1})
    plot_runs([folder, tmp_path / "run"], tmp_path / "plot.svg")
    assert "_cost $5_$6" in (tmp_path / "plot.svg").read_text()
    write_report([folder], tmp_path / "report.html")
    assert '"values":[0.125,0.125]' in (tmp_path / "report.html").read_text()


def test_a_stored_metric_that_replaced_the_time(tmp_path):
    events = [{"event": "epoch", "time": 100.0, "samples": 1}]
    events += [{"event": "validation", "time": 0.5, "metrics": ["time"]}]
    (tmp_path / "events.jsonl").write_text("".join(f"{json.dumps(e)}\n" for e in events))
    last = read_events(tmp_path)[-1]
    assert (last["time"], metrics_of(last)) == (100, {"time": 0.5})


@pytest.mark.parametrize("name", ["a b", "it's $(x)", "a\nb\\", "caf\udce9"])
def test_a_path_in_a_hint_can_be_pasted(name):
    done = subprocess.run(["bash", "-c", f"printf %s {for_shell(name)}"], capture_output=True)
    assert done.stdout.decode(errors="surrogateescape") == name


def test_no_text_leaves_its_line_in_a_job(tmp_path, monkeypatch):
    with pytest.raises(UserError, match="must be a single line"):
        script(["true"], Path("run"), {"time": "1:00\ntouch made"}, save_before_seconds=20)
    folder = tmp_path / "a\ntouch made #"
    folder.mkdir()
    monkeypatch.chdir(folder)
    text = script(shlex.split("touch here"), Path("run"), {}, save_before_seconds=20)
    subprocess.run(["bash", "-c", text], cwd=tmp_path, check=True)
    assert sorted(tmp_path.rglob("*")) == [folder, folder / "here"]


@pytest.mark.parametrize(("system", "name"), [("darwin", "macOS"), ("win32", "Windows")])
def test_other_systems_get_one_line(system, name):
    # Neither has all modules and functions of Linux, so the check must come before their use.
    code = f"""
import os, shutil, signal, sys, click
sys.modules.update(dict.fromkeys(["fcntl", "resource", "pwd", "termios"]))
del os.sched_getaffinity, os.fork, signal.SIGUSR1, signal.SIGKILL
sys.platform = {system!r}
from {cli.__name__} import main
main(["train", "digits-cnn"])
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 2
    assert done.stderr.startswith(
        f"arignote: error: Arignote requires Linux, but this machine runs {name}"
    )
    assert done.stderr.count("\n") == 1 and "Log in to your first Linux host" in done.stderr


def test_a_long_history_keeps_its_sums_and_its_spikes(monkeypatch):
    monkeypatch.setattr(series, "MOST_EVENTS", 600)
    history = History("long")
    for step in range(1, 5001):
        common = {"time": step, "step": step, "epoch": step, "loss": 99 if step == 77 else step % 3}
        history.add({"event": "step", "learning_rate": 0.1, **common})
        history.add({"event": "epoch", "samples": 7, "seconds": {"calc": 0.5}, **common})
        history.add({"event": "validation", "accuracy": float(step == 1234), **common})
    assert max(map(len, (history.steps, history.epochs, history.validations))) <= 600
    totals = [history.epochs.total(name) for name in ("samples", "calc", "count")]
    assert totals == [35_000, 2500, 5000]
    assert max(event["loss"] for event in history.steps) == 99
    assert [event["step"] for event in history.validations if event["accuracy"]] == [1234]
    assert running_means(history.steps, [150]) == pytest.approx([1], abs=0.02)
    assert history.newest["step"] == 5000
