"""The rules for conflicts, the clocks, and the share of the link that files take."""

import os
import time
from types import SimpleNamespace

import pytest

from arignote.ssh.disk.changes import HOME, Change
from arignote.ssh.disk.listing import Entry, Type, entry_at
from arignote.ssh.files import pieces
from arignote.ssh.protocol.disk import Read
from arignote.ssh.sync.reconcile import Outcome, decide
from arignote.ssh.sync.times import Clock

HEAD = Change("a", Entry(Type.FILE, 0), "head", disk=2, time=100, barriers=3, by_worker=True)
NEW = HEAD._replace(content_id="new", base="head", disk=HOME, time=100.1)
RANKS = [2, 0, 1]


@pytest.mark.parametrize(
    ("fields", "outcome"),
    [
        ({}, Outcome.LOSES),
        ({"disk": 1}, Outcome.WINS),
        ({"disk": 2}, Outcome.FOLLOWS),
        ({"barriers": 4}, Outcome.FOLLOWS),
        ({"has_read_base": True}, Outcome.FOLLOWS),
        ({"time": 103}, Outcome.FOLLOWS),
        ({"time": 103, "entry": Entry(Type.FILE, 0, 10**9)}, Outcome.LOSES),
        ({"time": 999, "base": "older"}, Outcome.LOSES),
        ({"by_worker": False, "base": "older"}, Outcome.WINS),
        ({"entry": None, "content_id": ""}, Outcome.FOLLOWS),
        ({"entry": None, "content_id": "", "base": "older", "disk": 1}, Outcome.LOSES),
    ],
)
def test_only_a_later_change_of_a_host_that_had_the_head_gives_it_up(fields, outcome):
    assert decide(HEAD, NEW._replace(**fields), RANKS) is outcome


@pytest.mark.parametrize("ahead", [600, -600])
def test_a_time_is_corrected_once_and_a_copied_one_never(tmp_path, ahead):
    clock = Clock(tmp_path)
    clock.ahead_seconds = ahead
    (tmp_path / "folder").mkdir(), (tmp_path / "new").touch(), (tmp_path / "copied").touch()
    os.utime(tmp_path / "copied", (0, time.time() - 86400))
    for path, shift in {"folder": ahead, "new": ahead, "copied": 0}.items():
        before = entry_at(tmp_path, path)
        clock.correct(path, clock.correct(path, before))
        assert before.mtime_ns - entry_at(tmp_path, path).mtime_ns == shift * 10**9


def test_pieces_shrink_while_others_fill_the_queue_and_grow_afterward(monkeypatch):
    sizes, now = [], [0.0]
    monkeypatch.setattr(pieces, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(pieces, "_REQUESTS", 1)

    def read(pieces):
        sizes.append(pieces[0].size)
        now[0] += 0.1 if 10 < len(sizes) < 60 else 0.001
        return Read({}, bytes(sizes[-1]))

    carrier = pieces.Carrier(read, lambda *_: None, lambda _: None, is_urgent=lambda: False)
    assert carrier.carry([pieces.Piece("a", 0, 10**7, 10**7)]) == {} and sum(sizes) == 10**7
    assert 20 * sizes[59] < sizes[10] < sizes[-2]
