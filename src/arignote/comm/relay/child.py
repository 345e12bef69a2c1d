"""Start the relay or a forwarder, which ends after its parent, however that ends."""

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
"""A message may have the value of a variable, which Linux limits to this size."""
_MOST_SOCKETS = 2


class Child:
    """A process that runs `main` of a module of this package.

    Raises:
        OSError: it cannot be started.
    """

    def __init__(self, module: str) -> None:
        self._parent = os.getpid()
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._channel.settimeout(_START_SECONDS)
        program = f"import sys; sys.path.append({_ROOT!r}); import {module}; {module}.main()"
        with theirs:
            # torchrun kills a worker's process group, but the forwarder must pass that end on.
            self.process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", program],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        if not self._channel.recv(1):
            raise OSError(f"{module} exited with code {self.process.wait()}")

    def give(self, text: str, sockets: Sequence[socket.socket]) -> None:
        """Pass these sockets to the child, and close them here."""
        socket.send_fds(self._channel, [text.encode()], [one.fileno() for one in sockets])
        for one in sockets:
            one.close()

    def dismiss(self) -> None:
        """Let the child end before this process does, and wait until it has freed its port."""
        if os.getpid() == self._parent:
            with suppress(OSError), self._channel:
                self._channel.shutdown(socket.SHUT_WR)
                self._channel.recv(1)
            # It may still have bytes to deliver.
            threading.Thread(target=self.process.wait, daemon=True).start()


class Parent:
    """A child's view of the process that has started it."""

    def __init__(self) -> None:
        self._pid = os.getppid()
        self._channel = socket.socket(fileno=0)
        # Slurm signals all processes of a job, whose workers may then still save together.
        for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"):
            signal.signal(getattr(signal, name), signal.SIG_IGN)
        with suppress(OSError, ValueError):
            most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))

    def messages(self) -> Iterator[tuple[str, list[socket.socket]]]:
        """Yield the arguments of each `Child.give`, until the parent has ended."""
        with suppress(OSError):
            self._channel.send(b".")
            # The parent's forks, such as its loaders, keep the channel open after its death.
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
        """Let `Child.dismiss` return."""
        self._channel.close()
