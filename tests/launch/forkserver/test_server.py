"""When the server forks a worker; no process is forked."""

import os
import signal
import socket
from types import SimpleNamespace

from arignote.base.channel import channel_pair, send
from arignote.launch.forkserver import server


def test_a_new_worker_waits_until_a_killed_one_is_gone(monkeypatch):
    events, pids = [], iter([101, 102])
    # The killed worker is still there the first two times that the server looks.
    looks = iter([0, 0, 101])

    def fork():
        events.append("fork")
        return next(pids)

    def waitpid(*_):
        pid = next(looks)
        events.append(f"{pid} is gone" if pid else "wait")
        return pid, signal.SIGKILL

    system = {"fork": fork, "waitpid": waitpid, "kill": lambda pid, _: events.append(f"kill {pid}")}
    monkeypatch.setattr(server, "os", SimpleNamespace(**(vars(os) | system)))
    monkeypatch.setattr(server, "reserve", lambda *_: [])
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(signal, "set_wakeup_fd", lambda _: None)
    with socket.socket(socket.AF_UNIX) as listener:
        serving = server.Server(listener, listener, 0.0, lasts=True)
        for _ in range(2):
            ours, stubs = channel_pair()
            with ours, stubs:
                serving._selector.register(ours, 1)
                send(stubs, {"arguments": ["run"], "rank": 0})
                serving._receive(ours)
                stubs.shutdown(socket.SHUT_WR)
                serving._receive(ours)
    assert events == ["fork", "kill 101", "wait", "wait", "101 is gone", "fork", "kill 102"]
