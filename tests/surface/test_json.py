"""The commands still print every key of JSON that a release printed, and no unlisted one."""

from __future__ import annotations

import public_surface as surface
import pytest

QUICK = ("summary.json", "evaluate", "infer", "doctor")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Shared, so that the runs are trained once."""
    return tmp_path_factory.mktemp("surface")


@pytest.mark.parametrize(
    "name",
    [n if n in QUICK else pytest.param(n, marks=pytest.mark.slow) for n in surface.JSON],
)
def test_no_key_has_disappeared_and_new_ones_are_listed(name, folder, cli, monkeypatch):
    monkeypatch.chdir(folder)
    for variable in ("PYTHONPATH", "ARIGNOTE_TEST"):
        monkeypatch.setenv(variable, cli.environment[variable])
    today = list(surface.json_keys(name))
    assert surface.broken(surface.promised(f"json {name} "), today) == []
    surface.assert_listed(today)
