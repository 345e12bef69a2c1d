"""The socket on which a disk's service answers its user's workers; see `worker/agent_client.py`."""

from __future__ import annotations

import errno
import json
import os
import socket
import struct
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from arignote.ssh.rpc import text_of

_CREDENTIALS = struct.Struct("iII")


class WorkerSocket:
    """It has no file, so nothing is left of it if its process is killed.

    Args:
        answer: gets the name and the fields of a request.
    """

    def __init__(self, answer: Callable[[str, dict[str, Any]], Any]) -> None:
        self._answer = answer
        self.address = f"arignote-{uuid.uuid4().hex}"
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"\0{self.address}")
        self._listener.listen(socket.SOMAXCONN)
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """Accept no more workers."""
        with suppress(OSError), self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError as error:
                if error.errno in (errno.EINVAL, errno.EBADF):
                    return
                raise
            peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            if _CREDENTIALS.unpack(peer)[1] == os.geteuid():
                threading.Thread(target=self._serve, args=[connection], daemon=True).start()
            else:
                connection.close()

    def _serve(self, connection: socket.socket) -> None:
        with suppress(OSError), connection, connection.makefile("rb") as requests:
            # A worker that is killed may leave a part of a line.
            for line in filter(lambda line: line.endswith(b"\n"), requests):
                try:
                    answer = {"value": self._answer(*json.loads(line))}
                except OSError as error:
                    answer = {"error": text_of(error)}
                connection.sendall(json.dumps(answer).encode() + b"\n")
