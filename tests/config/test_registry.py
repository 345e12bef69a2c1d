"""Registries: every entry is there, and unknown names are answered."""

from __future__ import annotations

from pathlib import Path

import pytest

from arignote.base.errors import UserError
from arignote.config import registry
from arignote.config.plugins import Registry

REGISTRIES = [value for value in vars(registry).values() if isinstance(value, Registry)]
ENTRIES = [(family, entry) for family in REGISTRIES for entry in family]


def test_there_are_families():
    assert {family.kind for family in REGISTRIES} >= {"rule", "route", "codec", "model", "dataset"}


@pytest.mark.parametrize(
    ("family", "entry"), ENTRIES, ids=[f"{family.kind}-{entry.name}" for family, entry in ENTRIES]
)
def test_every_entry_loads(family, entry):
    loaded = family.load(entry.name)
    assert isinstance(loaded, type)
    assert f"arignote.{entry.target}" == f"{loaded.__module__}:{loaded.__qualname__}"
    assert loaded.__doc__
    assert entry.name in family
    assert family.entry(entry.name) is entry
    assert entry.summary


@pytest.mark.parametrize("family", REGISTRIES, ids=[family.kind for family in REGISTRIES])
def test_unknown_names(family):
    first = next(iter(family)).name
    for ask in (family.entry, family.load):
        with pytest.raises(UserError, match=rf"unknown {family.kind} '{first}x': did you mean '"):
            ask(f"{first}x")
    assert f"{first}x" not in family


@pytest.mark.parametrize("entry", list(registry.MODELS), ids=lambda entry: entry.name)
def test_the_page_of_models_says_the_same(entry):
    page = (Path(__file__).parents[2] / "docs" / "models.md").read_text(encoding="utf-8")
    begin = f"| `{entry.name}` | {entry.parameters}"
    (row,) = (line for line in page.splitlines() if line.startswith(begin))
    assert f" | {entry.input} | " in row
    assert entry.paper == "-" or entry.paper.split()[-1] in row


def test_the_page_of_data_has_them_all():
    page = (Path(__file__).parents[2] / "docs" / "data-reference.md").read_text(encoding="utf-8")
    table = page.split("\n## ")[0].partition("|---")[2]
    rows = {line.split(":")[0].split("`")[1] for line in table.splitlines() if line[:3] == "| `"}
    assert rows == {entry.name for entry in registry.DATA}


def test_the_page_on_extending_shows_the_example_of_a_rule():
    root = Path(__file__).parents[2]
    _, code = (root / "examples/pair_mean.py").read_text().split("annotations\n\n")
    assert code in (root / "docs/extending.md").read_text()
