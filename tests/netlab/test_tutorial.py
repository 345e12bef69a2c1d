"""The commands of docs/tutorial.md print what that page shows."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/tutorial.md").read_text()
STEP = r"<!-- tutorial -->\n```console\n(.*?)```\s*```text\n(.*?)```"


def pattern_of(shown):
    """Match the lines of the page in their order, with any numbers, and anything for `...`."""
    # How a death is described depends on who notices it first.
    shown = re.sub(r"a worker .*;", "...", shown)
    parts = [re.escape(part.strip()) for part in re.split(r"\n|\.\.\.", shown) if part.strip()]
    return re.sub(r"\d(?:[\d,]|\\\.\d)*", r"[\\d,.]+", ".*".join(parts))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_tutorial(netlab):
    for name in ("examples", "scripts"):
        (netlab.folder / name).symlink_to(ROOT / name)
    folders = [str(Path(sys.executable).parent), netlab.environment["PATH"]]
    netlab.environment["PATH"] = os.pathsep.join(folders)
    steps = re.findall(STEP, PAGE, re.DOTALL)
    assert len(steps) == PAGE.count("```console")
    for command, shown in steps:
        words = shlex.split(command.removeprefix("$ ").replace("\\\n", " "))
        ended = subprocess.run(
            words,
            cwd=netlab.folder,
            env=netlab.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=280,
            check=False,
        )
        out = ended.stdout
        assert ended.returncode == 0, f"{command}\n{out}"
        assert re.search(pattern_of(shown), out, re.DOTALL), f"{command}\n{out}"
        if "examples/" in command:
            # No epoch is repeated or lost, even if a worker is killed.
            epochs = re.findall(r"epoch (\d+): accuracy (\S+)%", out)
            assert [epoch for epoch, _ in epochs] == list("123456")
            assert float(epochs[-1][1]) > 90
    report = (netlab.folder / "runs/tutorial/report.html").read_text()
    assert "What happened" in report
    assert re.search(r"<dt>Speed</dt><dd>[\d,]+/s", report)
