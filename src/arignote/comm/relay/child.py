"""Run the relay, a forwarder or a gate in a child process that exits together with its parent."""

from __future__ import annotations

import os
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

_ROOT = str(Path(__file__).parents[3])
_START_SECONDS = 60.0
_LOOK_SECONDS = 0.1
_MESSAGE_BYTES = 1 << 17
"""A message may contain an environment variable's value, which Linux limits to this size."""
_MOST_SOCKETS = 2


class Child:
    """A child process that runs the `main` function of a module.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(self, module: str) -> None:
        self._parent = os.getpid()
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._channel.settimeout(_START_SECONDS)
        program = f"import sys; sys.path.append({_ROOT!r}); import {module}; {module}.main()"
        with theirs:
            # Use a new session: torchrun kills a worker's process group, but the forwarder must
            # survive to tell the peers.
            self.process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", program],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        if not self._channel.recv(1):
            raise OSError(f"{module} exited with code {self.process.wait()}")

    def give(self, text: str, sockets: Sequence[socket.socket]) -> None:
        """Send `text` and the sockets to the child process, then close the local copies."""
        socket.send_fds(self._channel, [text.encode()], [one.fileno() for one in sockets])
        for one in sockets:
            one.close()

    def dismiss(self) -> None:
        """Tell the child process to exit, and wait until it has released its port."""
        if os.getpid() == self._parent:
            with suppress(OSError), self._channel:
                self._channel.shutdown(socket.SHUT_WR)
                self._channel.recv(1)
            # Reap the child in the background, because it may still have data to deliver.
            threading.Thread(target=self.process.wait, daemon=True).start()


class Parent:
    """The child process's end of the control channel to its parent process."""

    def __init__(self) -> None:
        self._pid = os.getppid()
        self._channel = socket.socket(fileno=0)
        # Slurm signals every process of a job, but the workers may still need to save a checkpoint.
        for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"):
            signal.signal(getattr(signal, name), signal.SIG_IGN)
        with suppress(OSError, ValueError):
            most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))

    def messages(self) -> Iterator[tuple[str, list[socket.socket]]]:
        """Yield the text and sockets of each `Child.give` call until the parent exits."""
        with suppress(OSError):
            self._channel.send(b".")
            # Forked processes, such as data loaders, keep the channel open after the parent dies.
            while os.getppid() == self._pid:
                if select.select([self._channel], [], [], _LOOK_SECONDS)[0]:
                    text, files, *_ = socket.recv_fds(self._channel, _MESSAGE_BYTES, _MOST_SOCKETS)
                    if not text:
                        return
                    sockets = [socket.socket(fileno=file) for file in files]
                    for one in sockets:
                        one.setblocking(True)
                    yield text.decode(), sockets

    def close(self) -> None:
        """Close the control channel, which unblocks `Child.dismiss` in the parent."""
        self._channel.close()
