"""The commands of docs/tutorial.md print what that page shows, and the README's demo runs."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from supplied_timings import STEP_VARIABLE

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
PAGE = (ROOT / "docs/tutorial.md").read_text()
STEP = r"<!-- tutorial -->\n```console\n(.*?)```\s*```text\n(.*?)```"
STAYS = "auto keeps DDP(Sequential) with qsgd"


def pattern_of(shown):
    """Match the lines of the page in their order, with anything for `...`."""
    parts = [re.escape(part.strip()) for part in re.split(r"\n|\.\.\.", shown) if part.strip()]
    return ".*".join(parts)


@pytest.fixture(autouse=True)
def like_a_clone(netlab):
    for name in ("examples", "scripts"):
        (netlab.folder / name).symlink_to(ROOT / name)
    folders = [str(Path(sys.executable).parent), netlab.environment["PATH"]]
    netlab.environment["PATH"] = os.pathsep.join(folders)
    # The page shows a machine whose steps hide the link. A faster one would hand over.
    netlab.environment[STEP_VARIABLE] = "0.5"


def run(netlab, command):
    ended = subprocess.run(
        ["env", *shlex.split(command.removeprefix("$ "))],
        cwd=netlab.folder,
        env=netlab.environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=280,
        check=False,
    )
    assert ended.returncode == 0, f"{command}\n{ended.stdout}"
    return ended.stdout


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_tutorial(netlab):
    steps = re.findall(STEP, PAGE, re.DOTALL)
    assert len(steps) == PAGE.count("```console")
    for commands, shown in steps:
        lines = commands.replace("\\\n", " ").splitlines()
        out = "".join(run(netlab, line) for line in lines)
        assert re.search(pattern_of(shown), out, re.DOTALL), f"{commands}\n{out}"
        # Only the launcher over ssh says this, so the tutorial needs no MPI.
        assert "arignote: starting 2 workers: 1 on h0 (CPU), 1 on h1 (CPU)" in out
        # No epoch is repeated or lost, even if a worker is killed.
        epochs = re.findall(r"epoch (\d+): accuracy (\S+)%", out)
        assert [epoch for epoch, _ in epochs] == list("123456")
        assert float(epochs[-1][1]) > 90


@pytest.mark.slow
def test_the_demo_of_the_readme(netlab):
    (block,) = re.findall(r"<!-- demo -->\n```console\n(.*?)```", README, re.DOTALL)
    plain, ours = (run(netlab, line) for line in block.splitlines())
    assert "arignote" not in plain
    assert STAYS in ours
    for out in plain, ours:
        assert float(re.findall(r"epoch 4: accuracy (\S+)%", out)[0]) > 90
