"""The commands in docs/ that need several hosts or Slurm, with the names of this cluster."""

from __future__ import annotations

import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

DOCS = Path(__file__).parents[2] / "docs"
NAMES = {
    "node1:4": "h1:1",
    "node2:4": "h2:1",
    "node1,node2": "h1,h2",
    "=eth1": "=eth0",
    "digits-cnn": "net.py:Net --steps 4",
    "localhost,b": "localhost,h1",
    "/shared/": "",
    "--partition=gpu --gres=gpu:4": "--partition=lab --wait",
    "my_model.py:MyNet": "net.py:Net --steps 4",
    "arignote ": f"{sys.executable} -m arignote ",
}


def commands(page: str, pattern: str) -> list[str]:
    text = (DOCS / page).read_text()
    for theirs, ours in NAMES.items():
        text = text.replace(theirs, ours)
    found = re.findall(rf"^\$ ({pattern}.*)", text, re.M)
    assert found
    return found


def test_clusters(user: Any) -> None:
    (user.folder / "hosts.txt").write_text("h1 slots=1\nh2 slots=1\n")
    shutil.copy(DOCS.parent / "examples/ddp_digits.py", user.folder / "train.py")
    user.environment |= {"HF_TOKEN": "made-up", "MY_DATA": "data"}
    # There is no LSF or PBS here.
    for command in commands("clusters.md", "(?!bsub|qsub)") + commands("doctor.md", ""):
        user.run("rm", "-rf", "runs")
        user.run("bash", "-o", "pipefail", "-c", command)
        trained = list(user.folder.glob("runs/*/summary.json"))
        assert bool(trained) == bool(re.search(" train |sbatch", command)), command


def test_resize(user: Any, wait_until: Any) -> None:
    user.environment |= {"STEP_SECONDS": "0.1", "ARIGNOTE_CONNECT": "direct"}
    events = user.folder / "runs/mine/events.jsonl"
    train = f"{NAMES['arignote ']} train net.py:Net -n 2 --epochs 1000 --out runs/mine"
    with ThreadPoolExecutor() as pool:
        running = pool.submit(user.run, "sh", "-c", f"echo $$ > pid; exec {train}", code=143)
        try:
            wait_until(lambda: events.exists() and '"begin"' in events.read_text(), "a start")
            for command in commands("runs.md", ".* resize "):
                user.run("sh", "-c", command)
        finally:
            user.run("sh", "-c", "kill $(cat pid)")
        running.result()
    assert user.starts("runs/mine") == [["h0"] * 2, ["h0"] * 4, ["h1", "h2"]]
