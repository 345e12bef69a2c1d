"""A run whose host is gone goes on with the others."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any

import pytest

# The lab's ssh finds a host by the file with its process id.
PROGRAM = """
import json, os, pathlib, signal, subprocess, sys, time

lab = pathlib.Path(os.environ["PATH"].partition(":")[0]).parent
run = [sys.executable, "-m", "arignote", "train", "digits-cnn", *sys.argv[2:]]
run += ["--epochs", "6", "--set", "train.timeout_seconds=5", "--set", "checkpoint.every_epochs=0"]
process = subprocess.Popen(run, text=True, stderr=subprocess.PIPE)
events = pathlib.Path(sys.argv[-1], "events.jsonl")
# The first step is recorded before its state is copied.
while not (events.exists() and '"event": "epoch"' in events.read_text()):
    assert process.poll() is None
    time.sleep(0.05)
start = next(e for e in map(json.loads, events.read_text().splitlines()) if e["event"] == "start")
host = (lab / "h1.pid").read_text()
(lab / "h1.pid").unlink()
if sys.argv[1] == "cut":
    link = ["ip", "link", "set", "eth0", "down"]
    subprocess.run(["nsenter", "--target", host, "--net", *link], check=True)
else:
    os.kill(next(peer["pid"] for peer in start["peers"] if peer["host"] == "h1"), signal.SIGKILL)
print(process.communicate()[1])
sys.exit(process.returncode)
"""


@pytest.mark.slow
def test_a_free_slot_or_fewer_workers_take_its_place(netlab: Any) -> None:
    (netlab.folder / "lose.py").write_text(PROGRAM)
    lab, hosts = ("3", "1gbit", "--", sys.executable, "lose.py"), ("--hosts", "h0:1,h1:1,h2:1")
    overlap = "--rule=bsp:overlap=on"  # as larger models do by default
    spare = netlab(*lab, "kill", *hosts, overlap, "--spares", "1", "--out", "spare")
    assert "the run went on from step" in spare.out
    assert workers(netlab.folder / "spare") == 2
    # The worker there lives, and the others notice only that it does not answer.
    fewer = netlab(*lab, "cut", *hosts, overlap, "-n", "3", "--min-workers", "2", "--out", "fewer")
    assert "2 workers instead of 3" in fewer.out
    assert workers(netlab.folder / "fewer") == 2
    ended = netlab(*lab, "kill", *hosts, "-n", "3", "--out", "ended", code=1)
    assert "room for 2 of 3 workers: --min-workers lets a run go on with fewer" in ended.out


@pytest.mark.slow
def test_logical_workers_keep_their_bits_without_it(netlab: Any) -> None:
    (netlab.folder / "lose.py").write_text(PROGRAM)
    lab, hosts = ("3", "1gbit", "--", sys.executable), ("--hosts", "h0:1,h1:1,h2:1")
    logical = "--logical-workers=6", "--batch-size=8"
    netlab(*lab, "lose.py", "cut", *hosts, *logical, "--min-workers=2", "--out", "fewer")
    assert workers(netlab.folder / "fewer") == 2
    netlab(*lab, "-m", "arignote", "train", "digits-cnn", *logical, "--epochs=6", "--out", "alone")
    summaries = [(netlab.folder / run / "summary.json").read_text() for run in ("fewer", "alone")]
    assert len({json.loads(summary)["weights_sha256"] for summary in summaries}) == 1


def workers(run: Path) -> int:
    """How many finished the run, which went on from the states that the other hosts held."""
    assert '"event": "resume"' in (run / "events.jsonl").read_text()
    summary = json.loads((run / "summary.json").read_text())
    assert summary["status"] == "finished"
    return int(summary["workers"])


def run_script(netlab, out, hosts, kill="", death="SIGKILL", code=0):
    """Return from which steps the script has started, and how it has ended."""
    script = Path(__file__).parents[1] / "support/worker_checks" / "snapshots.py"
    variables = f'KILL="{kill}" DEATH={death} LAB=$(dirname "${{PATH%%:*}}")'
    command = f"{sys.executable} -m arignote run --restarts=2 -n 2 --hosts {hosts} --out {out}"
    passed = """--set 'launch.environment=["KILL", "DEATH", "LAB"]'"""
    line = f"{variables} {command} {passed} {script}"
    done = netlab("4", "1gbit", "--", "sh", "-c", line, code=code, timeout=200)
    assert "arignote-mark" not in done.err
    return [*map(int, re.findall(r"from step (\d+)", done.out))], done.err


@pytest.mark.slow
@pytest.mark.timeout(500)
@pytest.mark.parametrize(
    ("hosts", "death"),
    [
        ("h0:1,h1:1", "SIGKILL"),
        ("h0:1,h1:1,h2:1", "link"),
        # The launcher runs on h0, where these have no worker.
        ("h1:1,h2:1,h3:1", "host"),
        ("h1:1,h2:1", "SIGSTOP"),
    ],
)
def test_a_script_goes_on_from_the_memory_of_its_hosts(netlab, hosts, death):
    run_script(netlab, "undisturbed", hosts)
    (first, second), said = run_script(netlab, "run", hosts, "30", death)
    assert 0 == first < second
    summaries = [(netlab.folder / run / "summary.json") for run in ("run", "undisturbed")]
    assert len({json.loads(one.read_text())["weights_sha256"] for one in summaries}) == 1
    assert (netlab.folder / "saved").exists() == (death in ("host", "link")), said
    if death == "host":
        assert "saved in saved after a failure" in run_script(netlab, "again", "h1:1,h2:1")[1]


@pytest.mark.slow
def test_an_error_of_a_script_on_another_host_is_not_repeated(netlab):
    steps, said = run_script(netlab, "run", "h0:1,h1:1", "5", "error", code=1)
    assert steps == [0]
    assert said.count("ValueError: the script's own mistake") == 1
