"""Everything that a release offered is still offered, and everything new is listed."""

from __future__ import annotations

import re

import public_python
import public_surface as surface
import pytest

import arignote

ADVICE = "Programs rely on these. Keep them working (CONTRIBUTING.md, 'The two promises'):\n"


@pytest.mark.parametrize(
    ("prefixes", "today"),
    [
        (("python ", "abstract "), tuple),
        (("command ", "requires "), surface.commands),
        (("setting ",), surface.settings),
        (("name ",), surface.names),
    ],
    ids=["python", "commands", "settings", "names"],
)
def test_nothing_has_disappeared(prefixes, today):
    promised = surface.promised(*prefixes)
    assert len(promised) > 50
    broken = surface.broken(promised, today())
    assert not broken, ADVICE + "\n".join(broken)


def test_no_environment_variable_has_disappeared():
    promised = surface.promised("variable ")
    assert "variable ARIGNOTE_SHARES" in promised
    broken = surface.broken(promised, surface.variables())
    assert not broken, ADVICE + "\n".join(broken)


@pytest.mark.parametrize(
    "today", [surface.python, surface.commands, surface.settings, surface.names, surface.variables]
)
def test_what_is_new_is_listed(today):
    surface.assert_listed(today())


def test_a_new_name_fails_until_it_is_listed(monkeypatch, tmp_path):
    monkeypatch.setattr(arignote.Model, "novelty", 1, raising=False)
    monkeypatch.setattr(public_python, "_members", public_python._members.__wrapped__)
    today = list(public_python.describe("arignote:Model"))
    with pytest.raises(AssertionError, match=r"write-surface:\npython arignote:Model\.novelty"):
        surface.assert_listed(today)
    monkeypatch.setattr(surface, "UNRELEASED", tmp_path / "unreleased.txt")
    surface.UNRELEASED.write_text("\n".join(surface.unreleased(today)))
    surface.assert_listed(today)


def test_every_line_is_checked():
    kinds = {line.split()[0] for line in surface.read(surface.RELEASED)}
    checked = {"python", "abstract", "command", "requires", "setting", "name", "json", "variable"}
    assert kinds == checked
    assert {line.split()[1] for line in surface.promised("json ")} == set(surface.JSON)
    assert set(surface.read(surface.WITHDRAWN)) <= set(surface.read(surface.RELEASED))


def test_the_reference_lists_what_is_public():
    page = (surface.ROOT / "docs/api.md").read_text()
    assert set(re.findall(r"^::: arignote\.(\w+)$", page, re.MULTILINE)) == set(arignote.__all__)
    for path, names in public_python.PATHS.items():
        (row,) = re.findall(rf"^\| `arignote\.{path}` \|(.*?)\|", page, re.MULTILINE)
        assert sorted(re.findall(r"\w+", row)) == sorted(names.split())


@pytest.mark.parametrize(
    ("before", "today", "is_compatible"),
    [
        ("(a, b=1)", "(a, b=1, c=2, *, d=3)", True),
        ("(a, b)", "(a, b=1)", True),
        ("(*, a, b)", "(b, a)", True),
        ("(a, /)", "(b)", True),
        ("(a, *rest, **named)", "(a, *more, b=1, **options)", True),
        ("(a, b)", "(a, *several, b=None)", True),
        ("(a, b)", "(a, *several)", False),
        ("(a, b)", "(a)", False),
        ("(a, b)", "(b, a)", False),
        ("(a, b)", "(a, c)", False),
        ("(a, b)", "(a, *, b)", False),
        ("(a)", "(a, /)", False),
        ("(a)", "(a, *, b)", False),
        ("(a=1)", "(a)", False),
        ("(a=1)", "(a=2)", False),
        ("(*, a=1)", "(**named)", False),
        ("(a, *rest)", "(a, b=1, *rest)", False),
        ("(**named)", "()", False),
    ],
)
def test_which_changes_of_a_signature_are_compatible(before, today, is_compatible):
    assert public_python.compatible(before, today) == is_compatible


@pytest.mark.parametrize(
    ("fact", "problem"),
    [
        ("python arignote:nothing", "it is gone"),
        ("python arignote.nowhere:Model", "it is gone"),
        ("python arignote.rules.base:Rule.nothing", "it is gone"),
        ("python arignote:attach().nothing()", "it is gone"),
        ("python arignote:rank(group)", "it is now ()"),
        ("abstract arignote:Dataset train_batch", "subclasses must now define validation_batch"),
        ("command arignote train --nothing", "it is gone"),
        ("command arignote train --epochs", "it is gone"),  # it takes a value
        ("requires arignote evaluate :", "it now requires <>"),
        ("setting train.nothing", "it is gone"),
        ("setting train.precision=fp8", "it is gone"),
        ("name rule bsp:nothing", "it is gone"),
        ("name data shards:nothing", "it is gone"),
        ("name exchange nothing", "it is gone"),
    ],
)
def test_a_break_is_found(fact, problem):
    today = {*surface.commands(), *surface.settings(), *surface.names()}
    assert surface.broken([fact], today) == [f"{fact}: {problem}"]
