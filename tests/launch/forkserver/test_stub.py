"""The server that forks workers serves only the user who started it."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from arignote.base import fork_server

NOBODY = 65534
CONNECT = """
import os, socket, sys
os.setuid({user})
client = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
client.connect("\\0arignote-test")
try:
    client.send(b'{{"arguments": []}}')
    print(client.recv(100))
except ConnectionError:
    print(b"")
"""
SERVER = """
import sys
from arignote.launch.forkserver import server
server.IMPORTED, server._IDLE_SECONDS = (), 1.0
server.main(int(sys.argv[1]))
"""


def test_a_socket_of_another_user_is_not_used(monkeypatch, tmp_path) -> None:
    # The path of a socket must be short.
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fork_server, "_TEMPORARY", ".")
    monkeypatch.setattr(fork_server, "peer_of", lambda channel: (1, NOBODY))
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(fork_server._address("run")))
        listener.listen()
        assert fork_server.connect("run") is None


@pytest.mark.slow
def test_the_server_refuses_other_users() -> None:
    if os.getuid():
        pytest.skip("only root can be another user")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind("\0arignote-test")
        listener.listen()
        number = listener.fileno()
        server = subprocess.Popen([sys.executable, "-c", SERVER, str(number)], pass_fds=[number])
    other = [sys.executable, "-c", CONNECT.format(user=NOBODY)]
    done = subprocess.run(other, capture_output=True, text=True, cwd="/", check=True)
    assert done.stdout == "b''\n"
    assert server.wait() == 0
