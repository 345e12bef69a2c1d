"""events.jsonl: appended to, followed while it grows, read in spite of damage."""

from __future__ import annotations

import math
import time
from types import SimpleNamespace

import pytest

from arignote.comm.serial import SerialCommunicator
from arignote.engine.events import EventLog
from arignote.recorder.events import EVENTS_FILE, EventFile, EventTail, append_event, read_events
from arignote.recorder.phases import Recorder


@pytest.fixture
def log(tmp_path):
    made = EventFile(tmp_path)
    yield made
    made.close()


def append(folder, raw):
    with (folder / EVENTS_FILE).open("ab") as file:
        file.write(raw)


def kinds(events):
    return [event["event"] for event in events]


def test_what_is_written_is_read(log, tmp_path):
    before = time.time()
    log.write("step", step=3, loss=0.5, seconds={"calc": 1.0}, note="Ünï\n")
    [event] = read_events(tmp_path)
    assert before <= event.pop("time") <= time.time()
    assert event == {
        "event": "step",
        "step": 3,
        "loss": 0.5,
        "seconds": {"calc": 1.0},
        "note": "Ünï\n",
    }
    assert len((tmp_path / EVENTS_FILE).read_text().splitlines()) == 1


def test_the_first_step_is_always_recorded(tmp_path):
    rule = SimpleNamespace(comm=SerialCommunicator(), recorder=Recorder(), description="")
    log = EventLog(tmp_path, rule, every_seconds=1000)
    log.open()
    log.begin(0)
    for step in (1, 2):
        log.step(step, 8 * step, dict)
    log.close()
    assert [event["step"] for event in read_events(tmp_path) if event["event"] == "step"] == [1]


def test_no_file_yet(tmp_path):
    tail = EventTail(tmp_path)
    assert list(tail.new()) == []
    assert read_events(tmp_path) == []
    log = EventFile(tmp_path)
    log.write("start")
    log.close()
    assert kinds(tail.new()) == ["start"]


def test_a_tail_gives_each_event_once(log, tmp_path):
    tail = EventTail(tmp_path)
    log.write("start")
    log.write("step")
    assert kinds(tail.new()) == ["start", "step"]
    assert list(tail.new()) == []
    log.write("end")
    assert kinds(tail.new()) == ["end"]


def test_a_tail_may_start_at_the_end(log, tmp_path):
    log.write("start")
    tail = EventTail(tmp_path, from_end=True)
    assert list(tail.new()) == []
    log.write("resume")
    assert kinds(tail.new()) == ["resume"]
    assert kinds(EventTail(tmp_path).new()) == ["start", "resume"]


def test_a_half_written_line_waits(tmp_path):
    tail = EventTail(tmp_path)
    append(tmp_path, b'{"event": "start"}\n{"event": "st')
    assert kinds(tail.new()) == ["start"]
    assert list(tail.new()) == []
    append(tmp_path, b'ep"')
    assert list(tail.new()) == []
    append(tmp_path, b"}\n")
    assert kinds(tail.new()) == ["step"]


@pytest.mark.parametrize(
    "damaged", [b'{"event": "st', b"", b"[1]", b"3", b"\xff\xfe", b"\x00\x00", b"{}", b'{"a": 1}']
)
def test_a_damaged_line_is_skipped(tmp_path, damaged):
    append(tmp_path, b'{"event": "start"}\n' + damaged + b'\n{"event": "end"}\n')
    assert kinds(read_events(tmp_path)) == ["start", "end"]


def test_a_full_disk_does_not_end_the_run(tmp_path):
    (tmp_path / EVENTS_FILE).symlink_to("/dev/full")
    log = EventFile(tmp_path)
    log.write("step", step=1)
    log.close()


def test_no_nan_is_written_at_any_depth(tmp_path):
    append_event(tmp_path, "begin", validation={"top5": math.nan, "all": [math.inf, 1.0]})
    assert read_events(tmp_path)[0]["validation"] == {"top5": None, "all": [None, 1.0]}
