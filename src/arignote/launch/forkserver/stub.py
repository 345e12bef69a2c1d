"""A lightweight placeholder process that MPI starts in place of each worker.

`python -m arignote.launch.forkserver.stub RUN [FLAGS]` asks the host's fork server to fork the real
worker. Otherwise, 64 workers on 2 cores would need more than two minutes to import torch, and
recovering from a lost worker would take several seconds. Arignote's launcher starts the server on
the local host. On each remote host, the first stub starts it.

The stub forwards signals and exits as the worker does. If the stub is killed, the server kills the
worker. If the server cannot be used, the stub becomes an ordinary worker.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from arignote.base.channel import Message, fits, receive, send
from arignote.base.control import DIED, STARTED, mark
from arignote.base.env_vars import own_rank
from arignote.base.fork_server import connect
from arignote.launch_common.slurm_gpus import has_own_gpus

_PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
REPLACEABLE = "--replaceable"
"""A command-line flag that marks workers as restartable."""
SCRIPT = "--script"
"""After this flag come a user's script and its arguments, which run instead of our trainer."""
PMI_FILE = "PMI_FD"
"""The environment variable that holds the file descriptor of a worker's PMI connection in MPICH."""


def main(arguments: list[str]) -> None:
    """Ask the fork server for a worker, forward signals to it, and exit with its status."""
    mark(f"{STARTED}{own_rank()}")
    # Do not fork if the environment is too large for one message, or if Slurm has bound this task
    # to GPUs. A forked worker stays in the server's cgroup, where GPU indices differ.
    can_fork = fits(_description(arguments)) and not has_own_gpus(os.environ)
    channel = connect(arguments[0]) if can_fork else None
    if channel is None:
        _become_worker(arguments)
    # Signals stay pending until there is a worker.
    signal.pthread_sigmask(signal.SIG_BLOCK, _PASSED_ON)
    pid = _begin(channel, arguments)
    if pid is None:
        _become_worker(arguments)

    def pass_on(number: int, _: FrameType | None) -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, number)

    for signal_number in _PASSED_ON:
        signal.signal(signal_number, pass_on)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    ended = receive(channel)
    # No response means that the server was killed, which also kills its workers.
    code = -signal.SIGKILL if ended is None else int(ended[0]["code"])
    if code < 0:
        mark(f"{DIED}{own_rank()}-{-code}")
    _end_like(code)


def script_of(arguments: list[str]) -> list[str]:
    """Return the user's script and its arguments, or an empty list for `arignote train`."""
    return arguments[arguments.index(SCRIPT) + 1 :] if SCRIPT in arguments else []


def _begin(channel: socket.socket, arguments: list[str]) -> int | None:
    """Ask the server to fork the worker. Return its process ID, or None if the server is gone."""
    try:
        files = [0, 1, 2]
        if PMI_FILE in os.environ:
            files.append(int(os.environ[PMI_FILE]))
        send(channel, _description(arguments), files)
        begun = receive(channel)
    except OSError:
        return None
    return None if begun is None else int(begun[0]["pid"])


def _description(arguments: list[str]) -> Message:
    """Return the arguments, rank, environment, directory and CPU affinity for the forked worker."""
    return {
        "arguments": arguments,
        "rank": int(own_rank()),
        "environment": dict(os.environ),
        "folder": os.getcwd(),  # noqa: PTH109
        "cores": sorted(os.sched_getaffinity(0)),
    }


def _end_like(code: int) -> NoReturn:
    if code < 0:
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code % 256)


def _become_worker(arguments: list[str]) -> NoReturn:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _PASSED_ON)
    words = script_of(arguments) or ["-m", "arignote.trainer.worker", *arguments]
    os.execv(sys.executable, [sys.executable, *words])


if __name__ == "__main__":
    main(sys.argv[1:])
