"""A signal reaches COMMAND, or keeps it from starting, whenever it comes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

SCRIPTS = Path(__file__).parents[2] / "scripts"
COMMAND = ["sh", "-c", "trap 'exit 9' TERM; touch ready; while :; do sleep 0.1; done"]
PRELUDE = """
import os, runpy, signal, subprocess, sys, time
script = runpy.run_path(sys.argv.pop(1))["main"].__globals__

class Late(subprocess.Popen):
    '''As on a busy machine: COMMAND runs, and the signal comes, before Popen returns.'''
    def __init__(self, words, **options):
        super().__init__(words, **options)
        if "touch ready" in words[-1]:
            while not os.path.exists("ready"):
                time.sleep(0.01)
            os.killpg(0, signal.SIGTERM)
"""
AFTER_THE_END = """
remove = script["shutil"].rmtree
def signal_and_remove(*arguments, **options):
    signal.raise_signal(signal.SIGTERM)
    remove(*arguments, **options)
script["shutil"].rmtree, script["remove_remains"] = signal_and_remove, lambda: None
"""


def run(lab: Any, name: str, change: str, *arguments: str) -> int:
    """Run a script with a change to its timing; returns its exit code."""
    code = f"{PRELUDE}\n{change}\nsys.exit(script['main']())"
    command = [sys.executable, "-c", code, str(SCRIPTS / name), *arguments]
    options = {"cwd": lab.folder, "env": lab.environment, "start_new_session": True}
    return subprocess.run(command, check=False, **options).returncode


def test_netlab_passes_on_a_signal_that_comes_while_it_starts_the_command(netlab: Any) -> None:
    assert run(netlab, "netlab", "subprocess.Popen = Late", "1", "1gbit", "--", *COMMAND) == 9


def test_netlab_keeps_the_code_of_a_command_that_has_ended(netlab: Any) -> None:
    assert run(netlab, "netlab", AFTER_THE_END, "1", "1gbit", "--", "sh", "-c", "exit 9") == 9


@pytest.fixture
def slurmlab(netlab_anywhere: Any) -> Any:
    """Run the part of slurmlab that lives in a netlab, with a stand-in for the start of Slurm."""
    lab = netlab_anywhere
    (lab.folder / "bin").mkdir()
    (lab.folder / "bin/ssh").touch(0o755)
    lab.environment["PATH"] = f"{lab.folder / 'bin'}:{lab.environment['PATH']}"

    def start(start_slurm: str, *command: str) -> int:
        change = f"subprocess.Popen, script['start_slurm'] = Late, lambda *_: {start_slurm}"
        return run(lab, "slurmlab", change, "--inside", "--", *command)

    return start


def test_slurmlab_passes_on_a_signal_that_comes_while_it_starts_the_command(slurmlab: Any) -> None:
    assert slurmlab("None", *COMMAND) == 9


@pytest.mark.parametrize("number", [2, 15])
def test_slurmlab_starts_no_command_after_a_signal(slurmlab: Any, number: int) -> None:
    assert slurmlab(f"os.killpg(0, {number})", "true") == -number
