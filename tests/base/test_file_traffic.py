"""Which steps count as disturbed by files, on a clock of the test's own."""

import os

import pytest

from arignote.base import control, env_vars, file_traffic
from arignote.base.file_traffic import LASTING_SECONDS, FileTraffic


@pytest.fixture
def step(monkeypatch, tmp_path):
    """Return a function that lets time pass, and says whether that step was disturbed."""
    now = [0.0]
    monkeypatch.setenv(env_vars.CONTROL_VARIABLE, str(tmp_path))
    monkeypatch.setattr(file_traffic, "monotonic", lambda: now[0])
    traffic = FileTraffic()

    def step(seconds, *, renews=False):
        now[0] += seconds
        if renews:
            control.mark(control.TRANSFER)
            # The disk's clock is far off, and even runs backward.
            os.utime(tmp_path / control.TRANSFER, (0, 1e6 - now[0]))
        return traffic.has_disturbed()

    return step


def test_short_steps_between_two_renewals_are_disturbed_too(step):
    assert not step(0.05)
    assert all(step(0.05, renews=number % 5 == 0) for number in range(40))
    assert [step(0.05) for _ in range(20)][10:] == [False] * 10


def test_a_short_transfer_disturbs_one_long_step(step):
    assert [step(5), step(5, renews=True), step(5)] == [False, True, False]


def test_a_transfer_that_never_ends_becomes_the_state_of_the_link(step):
    found = [step(LASTING_SECONDS / 4, renews=True) for _ in range(8)]
    assert found == [True] * 4 + [False] * 4
    assert not step(5) and step(5, renews=True)
