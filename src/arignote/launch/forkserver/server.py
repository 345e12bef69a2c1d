"""The fork server, which starts a host's workers by forking a process with torch preloaded.

Usage: `python -m arignote.launch.forkserver.server FD [LAUNCHER]`

The server consists of two processes. The parent imports what workers need, and owns the memory in
which workers keep snapshots for their replacements. Its child forks a worker for each stub (the
placeholder process that MPI starts, see `stub.py`) that connects to the listening socket FD, and
reports the worker's exit code to the stub. If the child is killed, the parent forks a new child.

Forking is safe because both processes are single-threaded and initialize neither MPI nor CUDA. They
exit with the process LAUNCHER. If none is given, they exit when no stub is left, after a delay if a
worker has failed.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import os
import selectors
import signal
import socket
import sys
import time
from contextlib import suppress
from importlib import import_module
from os import _exit
from typing import Any

import numpy as np
import torch

from arignote.base.channel import Message, channel_pair, peer_of, receive, send
from arignote.base.claims import claim_folders_of_multiprocessing
from arignote.base.fork_server import DYING_SECONDS, remove_sockets
from arignote.base.internals import COMPILER_MODULE
from arignote.base.orphans import die_with_parent
from arignote.engine.memory import reserve
from arignote.exchange.routes.shm import mean_of_rows
from arignote.launch.forkserver.scripts import run_script
from arignote.launch.forkserver.stub import PMI_FILE, REPLACEABLE, script_of

_IDLE_SECONDS = 5.0
"""How long to wait for the first stub."""
_RESTART_SECONDS = 30.0
"""How long to wait for the next stub after a worker has failed, if others may replace it."""
IMPORTED = ("arignote.trainer.worker", "arignote.script.checkpoint", COMPILER_MODULE)
"""The modules to preload. torch would import the last one when an optimizer is created."""


def main(file: int, launcher: int | None = None) -> None:
    """Run the fork server until `launcher` exits or, without a launcher, no client is left."""
    if launcher is not None:
        die_with_parent(parent=launcher)
    listener = socket.socket(fileno=file)
    for module in IMPORTED:
        import_module(module)
    # Compile this kernel once for all workers.
    rows = np.zeros((2, 1), np.float32)
    mean_of_rows(rows, 0, 0, np.float32(1), -1)
    # Freeze existing objects, so that garbage collection in a child does not copy shared pages.
    gc.collect()
    gc.freeze()
    parent, wait_seconds = os.getpid(), _IDLE_SECONDS
    while True:
        from_server, to_parent = channel_pair()
        server = os.fork()
        if not server:
            die_with_parent(parent=parent)
            from_server.close()
            Server(listener, to_parent, wait_seconds, lasts=launcher is not None).run()
            return
        to_parent.close()
        with from_server:
            while received := receive(from_server):
                reserve(received[0]["run"], received[0]["rank"], received[1])
        if not os.waitpid(server, 0)[1]:
            listener.close()
            remove_sockets()
            return
        wait_seconds = _RESTART_SECONDS


class Server:
    """Forks a worker for each client request and reports the worker's exit code to the client.

    Args:
        parent: the channel to the process that keeps the workers' memory.
        wait_seconds: how long to wait for the first stub.
        lasts: whether to keep running when no stub is left.
    """

    def __init__(
        self, listener: socket.socket, parent: socket.socket, wait_seconds: float, *, lasts: bool
    ) -> None:
        self._listener, self._parent, self._lasts = listener, parent, lasts
        self._workers: dict[int, socket.socket] = {}
        """The socket to each worker's stub, by the worker's process ID."""
        self._dying: dict[int, float] = {}
        """Maps each killed worker's PID to the deadline until which new forks wait for its exit."""
        self._wait_seconds = wait_seconds
        """How long to wait for the next stub when none is left."""
        self._restart_seconds = 0.0
        """How long to wait for the next stub after a worker has failed."""
        self._warm: set[tuple[str, int]] = set()
        """The (run, rank) pairs of script workers that may start with torch already imported."""
        self._selector = selectors.PollSelector()
        self._selector.register(listener, selectors.EVENT_READ)
        # SIGCHLD writes to this pipe, which wakes the selector when a worker exits.
        self._woken, wake = os.pipe()
        os.set_blocking(wake, False)
        self._selector.register(self._woken, selectors.EVENT_READ)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wake)

    def run(self) -> None:
        """Handle requests until the idle timeout expires. Never returns in a forked worker."""
        while ready := self._selector.select(self._timeout()):
            for key, _ in ready:
                if key.fileobj is self._listener:
                    self._accept()
                elif key.fileobj == self._woken:
                    os.read(self._woken, 4096)
                    self._report_ended()
                else:
                    self._receive(key.fileobj)

    def _timeout(self) -> float | None:
        """Return how many seconds to wait for the next event; None if there is no limit."""
        # Without stubs, only the listening socket and the pipe are left.
        if self._lasts or self._workers or len(self._selector.get_map()) > 2:
            return None
        return self._wait_seconds

    def _accept(self) -> None:
        channel, _ = self._listener.accept()
        if peer_of(channel)[1] == os.getuid():
            self._selector.register(channel, selectors.EVENT_READ)
        else:
            channel.close()

    def _receive(self, channel: Any) -> None:
        """Handle a client's request, or kill the client's worker if the client has disconnected."""
        received = receive(channel)
        if received is not None:
            if "arguments" in received[0]:
                self._fork(channel, *received)
            else:
                self._keep(*received)
            return
        self._selector.unregister(channel)
        for pid, workers_channel in self._workers.items():
            if workers_channel is channel:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                self._dying[pid] = time.monotonic() + DYING_SECONDS
        channel.close()

    def _keep(self, message: Message, files: list[int]) -> None:
        """Keep the in-memory snapshots of a worker that this server did not fork.

        An empty message means that the worker is exiting.
        """
        self._wait_seconds = _RESTART_SECONDS if message else 0.0
        if message:
            send(self._parent, message, reserve(message["run"], message["rank"], files))
            self._warm |= {(message["run"], message["rank"])} if message["warm"] else set()

    def _fork(self, channel: socket.socket, message: Message, files: list[int]) -> None:
        # Wait for killed workers to exit, which the launcher only does on the local host.
        while time.monotonic() < max(self._dying.values(), default=0.0):
            time.sleep(0.005)
            self._report_ended()
        server = os.getpid()
        run, rank = message["arguments"][0], message["rank"]
        if new := reserve(run, rank):
            send(self._parent, {"run": run, "rank": rank}, new)
        pid = os.fork()
        if not pid:
            self._run_worker(message, files, server)
        for file in files:
            os.close(file)
        self._workers[pid] = channel
        self._wait_seconds = 0.0
        self._restart_seconds = _RESTART_SECONDS if REPLACEABLE in message["arguments"] else 0.0
        with suppress(OSError):
            send(channel, {"pid": pid})

    def _run_worker(self, message: Message, files: list[int], server: int) -> None:
        """Set up the forked child process, run the worker in it, and exit."""
        die_with_parent(parent=server)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        # A stub notices the end of its worker only if no other process has the channel open.
        for key in list(self._selector.get_map().values()):
            if isinstance(key.fileobj, socket.socket):
                key.fileobj.close()
            else:
                os.close(key.fd)
        self._parent.close()
        os.environ.clear()
        os.environ.update(message["environment"])
        if len(files) > 3:
            os.environ[PMI_FILE] = str(files.pop())
        for number, file in enumerate(files):
            os.dup2(file, number)
            os.close(file)
        os.sched_setaffinity(0, message["cores"])
        # Torch read this variable when the server started, perhaps for another number of workers.
        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", torch.get_num_threads())))
        os.chdir(message["folder"])
        # The server may have imported torch before it knew of a run.
        claim_folders_of_multiprocessing()
        if script := script_of(message["arguments"]):
            # At a normal exit, Triton would report each of its frozen objects as a memory leak.
            atexit.register(gc.unfreeze)
            run_script(script, warm=(message["arguments"][0], message["rank"]) in self._warm)
        from arignote.comm.process_groups import leave_mpi
        from arignote.trainer.worker import main as work

        work(message["arguments"])
        atexit._run_exitfuncs()
        leave_mpi()
        # The interpreter's normal exit would touch, and so copy, all shared memory. Only flush the
        # files that the user's code has left open.
        for item in (sys.stdout, sys.stderr, *gc.get_objects()):
            if issubclass(type(item), (io.TextIOWrapper, io.BufferedWriter)):
                with suppress(ValueError):  # it is closed or detached
                    item.flush()
        if PMI_FILE in os.environ:
            # MPICH tells its launcher in an exit handler that this worker has finished.
            ctypes.CDLL(None).exit(0)
        _exit(0)

    def _report_ended(self) -> None:
        while self._workers:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            channel, code = self._workers.pop(pid), os.waitstatus_to_exitcode(status)
            self._dying.pop(pid, None)
            if code:
                self._wait_seconds = self._restart_seconds
            with suppress(OSError):
                send(channel, {"code": code})


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
