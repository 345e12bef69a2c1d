"""The time that a copy of Python announces, and its choice to compress."""

import os
from itertools import count
from types import SimpleNamespace

import pytest

from arignote.ssh import link_trial
from arignote.ssh.python import forecast


@pytest.mark.parametrize("mbit", [2, 20, 1000])
def test_trials_find_the_rate_behind_a_round_trip(monkeypatch, mbit):
    spent = []
    monkeypatch.setattr(link_trial, "time", SimpleNamespace(monotonic=lambda: sum(spent)))

    def deliver(chunks):
        spent.append(0.05 + 8e-6 * sum(map(len, chunks)) / mbit)

    assert link_trial.estimate_seconds(deliver, 10**9) == pytest.approx(8000 / mbit)
    assert sum(spent) < 3


@pytest.mark.parametrize(
    ("zeros", "plain_seconds", "seconds", "level"),
    [(1, 100, 50, 1), (0, 100, 100, 0), (1, 6, 4, 1), (1, 3, 3, 0)],
)
def test_it_compresses_if_that_saves_time(
    monkeypatch, tmp_path, zeros, plain_seconds, seconds, level
):
    # The samples have all bytes, and compressing them takes 4 s.
    monkeypatch.setattr(forecast, "time", SimpleNamespace(thread_time=count(0, 4).__next__))
    missing = []
    for name, data in {"empty": b"", "a": os.urandom(1 << 20), "b": bytes(zeros << 20)}.items():
        (tmp_path / name).write_bytes(data)
        missing.append((str(tmp_path / name), range(len(data))))
    found = forecast.forecast(missing, plain_seconds, has_zstd=True)
    assert (found.seconds, found.level) == (pytest.approx(seconds, 0.02), level)
    found = forecast.forecast(missing, plain_seconds, has_zstd=False)
    assert (found.seconds, found.level) == (plain_seconds, 0)


@pytest.mark.parametrize("seconds", [60, 1500])
def test_the_line_has_the_slowest_host_and_names_every_host(seconds):
    slow = forecast.Forecast(33000, 66 * 10**8, seconds, 19.6, 1)
    line = forecast.title({"a": slow._replace(seconds=9, mbit=900), "b" * 100: slow})
    assert "at 20 Mbit/s" in line and ("with pip" in line) == (seconds > 300)
    assert f"to a, {'b' * 100}," in line
