"""A pytest plugin that turns an unexpected skip into a failure if TESTS_FORBID_SKIPS is set.

CI and `make test-release` set the variable, so that they cannot pass on a machine that is missing
a tool or a permission.
"""

import os

import pytest

VARIABLE = "TESTS_FORBID_SKIPS"
EXPECTED = {
    # The release tests still need the history, because their other skip messages differ.
    "needs the history of this repository": "CI may run in a shallow clone.",
    "needs /usr/bin/python3.15": "Debian 13 and Ubuntu 24.04 have only older versions.",
    "this torch has no TorchScript": "The pinned PyTorch has no `torch.jit.trace`.",
}
"""The messages of the expected skips, and why they are acceptable."""


def _fail_if_unexpected(report):
    if report.skipped and os.environ.get(VARIABLE):
        message = report.longrepr[2].removeprefix("Skipped: ")
        if message not in EXPECTED:
            report.outcome = "failed"
            report.longrepr = (
                f"unexpected skip: {message}\n{VARIABLE} is set, so provide what the test needs, "
                "or add the message to EXPECTED in tests/support/helpers/skips.py."
            )
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_if_unexpected((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    """Handle a file that skips all of its tests when it is imported."""
    return _fail_if_unexpected((yield))
