"""The page about runs: what is in it, and how a browser shows it."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess

import pytest
from made_run import events, write_run
from PIL import Image

from arignote.base.errors import UserError
from arignote.tools.views.curves import thinned
from arignote.tools.views.report import write_report

HOSTILE = "</script><script>alert(1)</script><img src=x onerror=alert(1)> $js"


def charts(page):
    """The data of the charts by title."""
    text = re.search(r'<script type="application/json" id="data">(.*?)</script>', page).group(1)
    return {chart["title"]: chart["series"] for chart in json.loads(text)["charts"]}


def test_two_runs_side_by_side(tmp_path):
    runs = [
        write_run(tmp_path / "one", events()),
        write_run(tmp_path / "two", events(steps=60, rule="easgd")),
    ]
    (runs[0] / "config.toml").write_text("[train]\nepochs = 3\n")
    write_report(runs, tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    found = charts(page)
    assert list(found) == ["Loss", "Validation accuracy", "Learning rate"]
    assert {series["run"] for series in found["Loss"]} == {0, 1}
    assert found["Validation accuracy"][1]["values"] == [0.9, 0.9, 0.9]
    for text in ("easgd", "90.00%", "train.epochs", "30 kB", "60 kB"):
        assert text in page


def test_a_script_without_epochs_has_a_speed_and_phases(tmp_path):
    made = [event for event in events() if event["event"] not in ("epoch", "validation")]
    made[1]["epochs"] = None
    for event in made[2:-1]:
        seconds = {"calc": 0.3, "comm": 0.15, "sync": 0.05, "wait": 0.0}
        event["seconds"] = {phase: each * event["step"] for phase, each in seconds.items()}
        event |= {"epoch": 0, "loss": None, "samples_done": 16 * event["step"]}
    write_report([write_run(tmp_path / "ddp", made)], tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert "<dt>Speed</dt><dd>32/s</dd>" in page
    assert "<th>Exchanging</th><td>30.0% of the time</td>" in page
    assert "<th>Waiting for other workers</th><td>10.0% of the time</td>" in page
    assert "epoch 0" not in page


def test_texts_from_a_run_cannot_become_code(tmp_path):
    made = events(**dict.fromkeys(["model", "data", "rule", "exchange", "sample_name"], HOSTILE))
    made.insert(2, {"event": "warning", "time": 1, "message": HOSTILE})
    for event in made:
        if event["event"] == "validation":
            event["metrics"].append(HOSTILE)
            event[HOSTILE] = 1.0
    write_report([write_run(tmp_path / "<b>run", made)], tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert "<script>alert" not in page
    assert "<img" not in page
    assert "<b>" not in page
    assert len(charts(page)) == 4


def test_no_spike_is_lost():
    made = [{"loss": 1.0, "rate": None} for _ in range(10_000)]
    made[4321]["loss"], made[4322]["loss"], made[77]["rate"] = 50.0, -50.0, 3.0
    kept = thinned(made, ("loss", "rate"), 500)
    assert len(kept) <= 500
    assert {4321, 4322, 77} <= {*kept}
    assert kept == sorted(kept)


def test_young_and_damaged_runs(tmp_path):
    page = tmp_path / "page.html"
    # Cut off within a line, before the first epoch ended.
    young = write_run(tmp_path / "young", events()[:5])
    with (young / "events.jsonl").open("a") as file:
        file.write('{"event": "step", "ti')
    write_report([young], page)
    assert "running" in page.read_text()
    with pytest.raises(
        UserError, match=r"begun has nothing to report yet, .* training has not started"
    ):
        write_report([write_run(tmp_path / "begun", events()[:1])], page)
    with pytest.raises(
        UserError,
        match=r"odd/events\.jsonl contains corrupted events .* Remove the corrupted lines",
    ):
        write_report([write_run(tmp_path / "odd", [*events(), {"event": "step"}])], page)
    with pytest.raises(UserError, match=r"cannot write the report to .*: Is a directory"):
        write_report([young], tmp_path)


@pytest.mark.slow
def test_in_a_browser(tmp_path):
    chromium = next(filter(None, map(shutil.which, ("chromium", "google-chrome"))), None)
    if chromium is None:
        pytest.skip("no chromium or google-chrome on PATH")
    runs = [
        write_run(tmp_path / "long", events(steps=100_000, epochs=4)),
        write_run(tmp_path / "short", events()),
    ]
    page, picture = tmp_path / "page.html", tmp_path / "page.png"
    write_report(runs, page)
    assert page.stat().st_size < 5e6
    command = [
        *(chromium, "--headless", "--disable-gpu", "--disable-quic", "--no-first-run"),
        *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
        *("--enable-logging=stderr", "--host-resolver-rules=MAP * ~NOTFOUND"),
        *(f"--user-data-dir={tmp_path / 'profile'}", "--window-size=1200,1600"),
        *(["--no-sandbox"] if os.geteuid() == 0 else []),
        *(f"--screenshot={picture}", page.as_uri()),
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "CONSOLE" not in done.stderr
    with Image.open(picture) as image:
        colors = {color: count for count, color in image.convert("RGB").getcolors(2**24)}
    # The curves of both runs, and the bars of two phases.
    for color in ((0x00, 0x72, 0xB2), (0xD5, 0x5E, 0x00), (0x55, 0x63, 0x7A), (0xE6, 0x9F, 0x00)):
        assert colors.get(color, 0) > 1000
