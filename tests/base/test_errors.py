"""Errors: their exit codes, and the message for a name that nobody knows."""

from __future__ import annotations

import pytest

from arignote.base import errors, failure

ERRORS = [
    ("ArignoteError", RuntimeError, 2),
    ("UserError", errors.ArignoteError, 2),
    ("DataError", errors.UserError, 2),
    ("NotANumberError", errors.ArignoteError, 2),
    ("CheckpointError", errors.ArignoteError, 2),
    ("LostWorkerError", errors.ArignoteError, 1),
    ("RunFolderError", errors.ArignoteError, 1),
    ("LoaderError", errors.ArignoteError, 1),
]


@pytest.mark.parametrize(("name", "base", "code"), ERRORS)
def test_a_worker_reports_an_error_in_one_line_with_its_exit_code(name, base, code):
    error = getattr(errors, name)
    assert issubclass(error, base)
    report = failure.describe(error("no such thing"), rank=3)
    assert (report.text(), report.exit_code) == ("arignote: error: no such thing", code)


def test_an_error_of_other_code_keeps_the_traceback_of_its_process():
    traceback = "Traceback (most recent call last):\nKeyError: 7"
    report = failure.describe(errors.ForeignError(traceback), rank=3)
    assert report.text() == f"arignote: worker 3 on {report.host} failed:\n{traceback}"
    assert report.exit_code == 1


@pytest.mark.parametrize(
    ("got", "message"),
    [
        ("bps", "unknown rule 'bps': did you mean 'bsp'? known: asgd, bsp, easgd"),
        ("easdg", "unknown rule 'easdg': did you mean 'easgd'? known: asgd, bsp, easgd"),
        ("x", "unknown rule 'x': known: asgd, bsp, easgd"),
        ("", "unknown rule '': known: asgd, bsp, easgd"),
        ("a\nb", "unknown rule 'a\\nb': known: asgd, bsp, easgd"),
    ],
)
def test_unknown(got, message):
    assert errors.unknown("rule", got, ["easgd", "bsp", "asgd"]) == message


def test_a_huge_value_is_abbreviated_but_a_long_message_is_not():
    long = "a long message " * 200
    assert errors.as_last_line(long) == f"arignote: error: {long}"
    shown = errors.as_last_line(f"got {'x' * 100_000} instead of a number")
    assert shown == f"arignote: error: got {'x' * 100}...{'x' * 100} instead of a number"
