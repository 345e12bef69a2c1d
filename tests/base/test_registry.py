"""Each replacement of another package's code is recorded, and has a reason in the manual."""

import os
import re
import runpy
import sys
from pathlib import Path

import changed_functions
import pytest
from click.testing import CliRunner

from arignote.base import wording
from arignote.base.internals import ddp, registry, sizes
from arignote.cli import arignote as command_line

ROOT = Path(__file__).parents[2]
CALL = re.compile(
    r"\b(?:Patch|registry\.replace|replace_method|replace_everywhere|patch_if_there)"
    r'\(\s*[^,]+,\s*"(\w+)"'
)


def test_each_name_in_the_source_has_a_reason():
    texts = (file.read_text() for file in (ROOT / "src").rglob("*.py"))
    names = {name for text in texts for name in CALL.findall(text)}
    owners = {owner for targets in registry.REASONS.values() for owner in targets}
    assert len(names) > 40
    assert [name for name in names if not any(registry.reasons_for(o, name) for o in owners)] == []
    collectives = (*ddp._COLLECTIVES, *ddp._AMONG_SOME, *ddp._FUNCTIONAL, *sizes._EQUAL)
    assert [name for name in collectives if not registry.reasons_for("torch", name)] == []


def test_a_replacement_that_goes_around_the_registry_is_found(monkeypatch):
    monkeypatch.setattr(registry, "applied", dict(registry.applied))
    monkeypatch.setattr(os, "nice", wording.starting)
    assert "os.nice" in changed_functions.compare()["unrecorded"]
    registry.replace(os, "nice", wording.starting)
    found = changed_functions.compare()
    assert "os.nice" not in found["unrecorded"] and ("os", "nice") in found["unexplained"]


def test_the_doctor_and_the_manual_list_them(monkeypatch):
    out = CliRunner().invoke(command_line, ["doctor", "--patches"]).output
    assert re.search("builtins +open", out) and "launch_agent" in out
    monkeypatch.setattr(sys, "argv", ["", "--check"])
    with pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_path(str(ROOT / "scripts/write-patches"))
