"""The relay and the forwarders, with plain sockets on loopback."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch.distributed as dist
from limits import WAIT_SECONDS

from arignote.comm.relay import greeting, server, streams
from arignote.comm.relay.greeting import Greeting, dial

LOOPBACK = "127.0.0.1"
WORKER = """
import os, socket, sys
from arignote.comm.relay.child import Child
from arignote.comm.relay.forwarder import Forwarder
master = socket.create_server(("127.0.0.1", 0))
place = master.getsockname()
relay = Child("arignote.comm.relay.server")
relay.give("0", [master])
forwarder = Forwarder(place, "a", "the way", 600)
listener = socket.create_server(("127.0.0.1", 0))
own = socket.create_connection(listener.getsockname())
forwarder.forward(listener, "pair")
print(place[1], relay.process.pid, forwarder.child.process.pid, flush=True)
if not os.fork():
    # Like a loader, this process has all of the worker's sockets.
    sys.stdin.read()
    os._exit(0)
own.recv(1)
own.sendall(bytes(range(256)) * 200_000)
os.kill(os.getpid(), 9)
"""


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def relay(stack):
    """The address of a relay in this process, in front of a real store."""
    inner = socket.create_server((LOOPBACK, 0))
    port = inner.getsockname()[1]
    store = dist.TCPStore(LOOPBACK, port, is_master=True, master_listen_fd=inner.detach())
    store.set("key", "value")
    outer = stack.enter_context(socket.create_server((LOOPBACK, 0)))
    thread = streams.in_thread(server.Relay(streams.Streams(serves_others=True), port).serve, outer)
    yield outer.getsockname()
    streams.shut_down([outer])
    thread.join()


def read_all(connection):
    parts = []
    with suppress(ConnectionResetError):
        while part := connection.recv(1 << 16):
            parts.append(part)
    return b"".join(parts)


def test_strays_are_dropped_while_the_store_works(relay, stack, monkeypatch):
    monkeypatch.setattr(server, "ADMIT_SECONDS", 600.0)
    # The store's client must not wait behind a connection that has said nothing yet.
    stack.enter_context(socket.create_connection(relay, WAIT_SECONDS))
    client = dist.TCPStore(*relay, timeout=timedelta(seconds=WAIT_SECONDS))
    monkeypatch.setattr(server, "ADMIT_SECONDS", 1.0)
    messages = [b"", b"\0", b"arig", b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 5000]
    for text in (b"{", b"[" * 500, b"[1, 2, 3, 4]", b'["unknown", "pair", "", 1.0]', b"\xff"):
        messages.append((greeting.ANSWER + text).ljust(greeting.BYTES))
    strays = [stack.enter_context(socket.create_connection(relay, WAIT_SECONDS)) for _ in messages]
    for stray, message in zip(strays, messages, strict=True):
        stray.sendall(message)
    assert client.get("key") == b"value"
    assert [read_all(stray) for stray in strays] == [b""] * len(strays)
    monkeypatch.setattr(server, "ADMIT_SECONDS", 600.0)
    later = dist.TCPStore(*relay, timeout=timedelta(seconds=WAIT_SECONDS))
    assert later.get("key") == b"value"


def test_too_many_strays_make_room(relay, stack, monkeypatch):
    monkeypatch.setattr(server, "ADMIT_SECONDS", 600.0)
    monkeypatch.setattr(server, "MOST_UNKNOWN", 10)
    strays = [stack.enter_context(socket.create_connection(relay, WAIT_SECONDS)) for _ in range(30)]
    assert read_all(strays[0]) == b""
    dial(relay, Greeting(), WAIT_SECONDS).close()


def test_another_version_is_told_ours(relay):
    with socket.create_connection(relay, WAIT_SECONDS) as other:
        other.sendall(b"arignote/9".ljust(greeting.BYTES))
        assert read_all(other) == greeting.ANSWER


def test_a_silent_host_is_named_and_cut_off(relay, stack, monkeypatch, wait_until):
    lines = []
    monkeypatch.setattr(server, "say", lines.append)
    monkeypatch.setattr(streams, "_BEAT_SECONDS", 0.05)
    skipped = []
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + sum(skipped))
    monkeypatch.setattr(streams, "time", clock)
    for worker, host, seconds in (("live", "", 1e9), ("silent", "b", 600.0)):
        beats = stack.enter_context(dial(relay, Greeting(worker, "", host, seconds), WAIT_SECONDS))
        end = stack.enter_context(dial(relay, Greeting(worker, "pair"), WAIT_SECONDS))
        if worker == "live":
            live = end
    # After its first beat, the relay has begun to count.
    assert beats.recv(1)
    line = "the connection from b to the master port has not responded for 600 s"
    skipped.append(300.0)
    wait_until(lambda: any("from b" in one for one in lines), "the notice")
    assert not any(line in one for one in lines)
    skipped.append(301.0)
    wait_until(lambda: any(line in one for one in lines), "the line")
    assert read_all(live) == b""


def test_a_silence_within_the_limit_gets_two_lines_and_cuts_nothing(
    relay, stack, monkeypatch, wait_until
):
    lines = []
    monkeypatch.setattr(server, "say", lines.append)
    monkeypatch.setattr(streams, "_BEAT_SECONDS", 0.05)
    monkeypatch.setattr(streams, "NOTICE_SECONDS", 0.2)
    heartbeat = stack.enter_context(dial(relay, Greeting("w", "", "b", 600.0), WAIT_SECONDS))
    one, other = (
        stack.enter_context(dial(relay, Greeting("w", "pair"), WAIT_SECONDS)) for _ in range(2)
    )
    wait_until(lambda: lines, "the line")
    wait_until(lambda: heartbeat.send(b".") and len(lines) > 1, "the second line")
    assert (
        "nothing from b" in lines[0]
        and "600 s" in lines[0]
        and "again receiving data from b" in lines[1]
    )
    one.sendall(b"x")
    assert other.recv(1) == b"x"


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.parametrize("launcher", [{}, {"ARIGNOTE_HOST_NAMES": "a"}], ids=["torchrun", "ours"])
def test_the_last_bytes_of_a_killed_worker_arrive_and_nothing_is_left(stack, wait_until, launcher):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    # Under our launcher, an idle relay would only give up after the heartbeat's 600 s.
    variables = os.environ | {"PYTHONPATH": ""} | launcher
    worker = subprocess.Popen([sys.executable, "-c", WORKER], env=variables, **pipes)
    stack.enter_context(worker)
    stack.callback(worker.kill)
    port, *pids = map(int, worker.stdout.readline().split())
    children = [psutil.Process(pid) for pid in pids]
    assert not any("torch" in Path(f"/proc/{pid}/maps").read_text() for pid in pids)
    stack.enter_context(dial((LOOPBACK, port), Greeting("peer", "", "", 600.0), WAIT_SECONDS))
    peer = stack.enter_context(dial((LOOPBACK, port), Greeting("peer", "pair"), WAIT_SECONDS))
    peer.sendall(b"the worker reads only one of these bytes")
    peer.settimeout(WAIT_SECONDS)
    # A slow link leaves bytes in all buffers long after the death.
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    first = bytearray()
    while worker.poll() is None:
        first += peer.recv(1 << 16)
    time.sleep(1.5)
    assert first + read_all(peer) == bytes(range(256)) * 200_000
    wait_until(lambda: all(map(has_ended, children)), "the end of the relay and the forwarder")
    socket.create_server((LOOPBACK, port)).close()
