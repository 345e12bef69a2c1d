"""A request arrives with the types of its interface, and only that interface can be called."""

from __future__ import annotations

import errno
import threading
from collections.abc import Sequence
from typing import Protocol

import pytest

from arignote.ssh.disk.changes import Change, Lines, Problem, ProblemKind
from arignote.ssh.disk.listing import Entry, Type
from arignote.ssh.protocol.agent import Agent
from arignote.ssh.protocol.disk import Launcher
from arignote.ssh.rpc import calls
from arignote.ssh.rpc.calls import Calls, ClosedError, RemoteError, StalledError
from arignote.ssh.rpc.interfaces import Server, in_turn, quick, requests_of, stub
from arignote.ssh.rpc.values import decoder_for, encode, parse
from arignote.ssh.worker.protocol import Access, Workers

CHANGE = Change("a\n\udcff", Entry(Type.SYMLINK, 7, target="b"), "1.2")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Sequence[Lines], [Lines(CHANGE, 0, True, data) for data in (b"\n\0", b"", b"[")]),
        (dict[str, Problem], {"a": ProblemKind.LATER, "b": "LATER", "c": "later", "d": ""}),
        (list[tuple[Change, Entry | None]], [(CHANGE, None), (Change("gone"), CHANGE.entry)]),
        (Access, Access.MOVE),
    ],
)
def test_a_value_keeps_its_types(hint, value):
    assert repr(decoder_for(hint)(*parse(encode(value)))) == repr(value)


@pytest.mark.parametrize("hint", [set[str], dict[int, str], Change | Entry, object])
def test_a_type_that_json_would_change_is_refused(hint):
    with pytest.raises(TypeError):
        decoder_for(hint)


@pytest.mark.parametrize("interface", [Agent, Launcher, Workers])
def test_every_request_can_travel(interface):
    assert len(requests_of(interface)) >= 10


class Part(Protocol):
    def threaded(self, change: Change, *, fails: bool = False) -> tuple[str, Change]: ...

    @quick
    def at_once(self) -> str: ...

    @in_turn
    def later(self) -> str: ...


class Whole(Protocol):
    @property
    def part(self) -> Part: ...


class Target:
    part = property(lambda self: self)

    def threaded(self, change, *, fails=False):
        if fails:
            raise OSError(errno.ENOSPC, "it is full")
        return self.at_once(), change._replace(path=change.entry.type.name)

    def at_once(self):
        return threading.current_thread().name

    later = at_once

    def private(self):
        raise AssertionError


@pytest.fixture
def ends():
    near = Calls(lambda frame: far.receive(frame), "b")
    far = Calls(near.receive, "a")
    far.servers[""] = Server(Whole, Target())
    return near, far, stub(Whole, near.call).part


def test_a_request_runs_where_its_interface_says(ends):
    _, far, part = ends
    thread, change = part.threaded(CHANGE)
    assert change == CHANGE._replace(path="SYMLINK")
    assert thread != part.at_once() == threading.current_thread().name
    (main := threading.Thread(target=lambda: far.turns.get()(), name="main")).start()
    assert part.later() == "main"
    main.join()


def test_errors_say_whether_the_other_end_lives(ends, monkeypatch):
    near, _, part = ends
    with pytest.raises(RemoteError, match="it is full"):
        part.threaded(CHANGE, fails=True)
    private = requests_of(Whole)["Whole.part.at_once"]._replace(name="Whole.part.private")
    with pytest.raises(RemoteError, match="does not support the request"):
        near.call(private, (), {})
    monkeypatch.setattr(calls, "_IDLE_SECONDS", 0.0)
    with pytest.raises(StalledError, match="b has not answered"):
        part.later()
    near.close("b is lost")
    with pytest.raises(ClosedError, match="b is lost"):
        part.at_once()
