"""The habits that need a script of their own: child processes, freed models, DDP, warnings."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("programs.py")


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "kinds"), [("2", "check"), ("3", "check|slow")])
def test_programs(cli, workers, kinds) -> None:
    names = re.findall(rf"^def ((?:{kinds})_\w+)\(", PROGRAM.read_text(), re.MULTILINE)
    printed = cli("run", "-n", workers, str(PROGRAM), *names).out
    assert names
    assert re.findall(r"^holds: (\w+)$", printed, re.MULTILINE) == names
