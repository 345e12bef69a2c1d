"""Stop an mpirun from listening on the network if all its workers run on its own host.

The launchers of Open MPI and MPICH listen on all interfaces for their daemons on other hosts, even
if there are none, and no option changes that. So their listening sockets are bound to the loopback
interface from outside once the workers have been started.
"""

from __future__ import annotations

import ctypes
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_PIDFD_OPEN, _PIDFD_GETFD = 434, 438
"""The numbers of two system calls since Linux 5.6. conda's Python has no function for either."""
_LISTENING = "0A"


def move_to_loopback(pid: int) -> None:
    """Rebind the publicly listening sockets of child process `pid` to the loopback interface.

    Does nothing if this is not permitted, as in some containers.
    """
    if (process := ctypes.CDLL(None).syscall(_PIDFD_OPEN, pid, 0)) < 0:
        return
    with suppress(OSError):
        try:
            # Pause the process so that it does not notice the socket briefly not listening.
            os.kill(pid, signal.SIGSTOP)
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            for number in _open_to_all(pid):
                _rebind(process, number)
        finally:
            os.close(process)
            os.kill(pid, signal.SIGCONT)


def _rebind(process: int, number: int) -> None:
    """Bind file descriptor `number` of `process` to the same port on loopback."""
    copy = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_GETFD, process, number, 0)
    if copy < 0:
        return
    with socket.socket(fileno=copy) as listener:
        port = listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)
        listener.bind(("::1" if listener.family == socket.AF_INET6 else "127.0.0.1", port))
        listener.listen()


def _open_to_all(pid: int) -> Iterator[int]:
    """Yield the file descriptors of the sockets on which `pid` listens on all interfaces."""
    inodes = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]:
            _, local, _, state, *others = line.split()
            if state == _LISTENING and not int(local.partition(":")[0], 16):
                inodes.add(f"socket:[{others[5]}]")
    for file in list(Path(f"/proc/{pid}/fd").iterdir()):
        with suppress(OSError):
            if str(file.readlink()) in inodes:
                yield int(file.name)
