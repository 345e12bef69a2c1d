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


# The last worker takes the lab's way to its host with it, if it is to be lost.
LOSES_ITS_HOST = """
import os, pathlib, runpy, sys

def kill(pid, number, kill=os.kill):
    lab = pathlib.Path(os.environ["LAB"])
    (lab / f"{os.uname().nodename}.pid").unlink()
    kill(os.getppid(), number)
    kill(pid, number)

os.kill = kill
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


@pytest.mark.slow
def test_a_script_goes_on_from_the_memory_of_its_hosts(netlab: Any) -> None:
    script = str(Path(__file__).parents[1] / "programs" / "snapshots.py")
    (netlab.folder / "loses.py").write_text(LOSES_ITS_HOST)

    def run(out: str, kill: str, *words: str) -> tuple[list[int], str]:
        command = f'{sys.executable} -m arignote run --restarts=2 -n 2 --out {out} "$@"'
        before = f'export KILL="{kill}" LAB=$(dirname "${{PATH%%:*}}");'
        options = "--hosts=h0:1,h1:1,h2:1", '--set=launch.environment=["KILL", "LAB"]'
        done = netlab("3", "1gbit", "--", "sh", "-c", f"{before} {command}", "sh", *options, *words)
        summary = json.loads((netlab.folder / out / "summary.json").read_text())
        return [*map(int, re.findall(r"from step (\d+)", done.out))], summary["weights_sha256"]

    _, undisturbed = run("undisturbed", "", script)
    (first, second, third), weights = run("killed", "15 45", script)
    assert (0 == first < second <= third, weights) == (True, undisturbed)
    assert not (netlab.folder / "saved").exists()
    (first, second), weights = run("lost", "30", "loses.py", script)
    assert (0 == first < second, weights) == (True, undisturbed)
    assert (netlab.folder / "saved" / "checkpoints").exists()
