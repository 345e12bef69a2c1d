"""Our lines stand alone beside the progress bars of a script."""

import logging
import sys

import pytest

from arignote.base import failure, log
from arignote.base.errors import UserError
from arignote.comm import waiting


@pytest.fixture
def tqdm(monkeypatch):
    kind = pytest.importorskip("tqdm").tqdm
    monkeypatch.setattr(kind, "monitor_interval", 0)
    # Other tests may have left bars open.
    monkeypatch.setattr(kind, "_instances", type(kind._instances)())
    return kind


@pytest.fixture(params=["notice", "warning", "error"])
def show(request, monkeypatch):
    """Prints a line that ends with "hello"."""

    def warning():
        monkeypatch.setattr(log, "logger", logging.Logger("arignote"))
        log.set_up(0)
        log.logger.warning("hello")

    return {
        "notice": lambda: waiting.say("hello"),
        "warning": warning,
        "error": lambda: failure.write_report(failure.describe(UserError("hello"), 0)),
    }[request.param]


def test_a_line_does_not_continue_a_bar(tqdm, show, capsys):
    with tqdm(total=80, initial=3, file=sys.stderr):
        show()
        bar, line, rest = capsys.readouterr().err.split("\n")
    assert "3/80" in bar and rest == ""
    assert line.startswith("arignote: ") and line.endswith("hello")


def test_closed_and_disabled_bars_add_no_empty_line(tqdm, show, capsys):
    closed = tqdm(total=80, file=sys.stdout)
    closed.close()
    with tqdm(total=80, disable=True):
        show()
    assert capsys.readouterr().err.startswith("arignote: ")


def test_a_line_does_not_import_tqdm(show, capsys, monkeypatch):
    monkeypatch.delitem(sys.modules, "tqdm", raising=False)
    show()
    assert capsys.readouterr().err.startswith("arignote: ")
    assert "tqdm" not in sys.modules
