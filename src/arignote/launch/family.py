"""Track a run's processes on the local host, so that none is left running when the run ends."""

from __future__ import annotations

import subprocess
import time
from contextlib import suppress

import psutil

from arignote.base.fork_server import DYING_SECONDS, FORK_SERVER
from arignote.base.trackers import TRACKER_SECONDS, is_tracker
from arignote.launch.command import Launched
from arignote.launch.leftovers import Leftovers
from arignote.launch.loopback import move_to_loopback

_TERMINATE_SECONDS = 1.5


class Family:
    """Tracks and kills the descendants of the MPI launcher and of the fork server.

    Args:
        asked, fork_server: as for `Supervisor`.
    """

    def __init__(self, launched: Launched, asked: list[int], fork_server: int | None) -> None:
        self._launched = launched
        self._asked = asked
        self._fork_server = fork_server
        self._forked: dict[int, psutil.Process] = {}
        """The workers of this host's fork server, and their descendants."""
        self._started: dict[int, psutil.Process] = {}
        """The descendants of the MPI launcher."""
        self._has_forked = False
        self.workers_left = True
        """Whether this host's fork server, if there is one, still has workers."""
        self._open_to_all = launched.flavor.stays_on_host and launched.local_processes > 0
        """Whether the MPI launcher is listening on all network interfaces unnecessarily."""

    def note(self, process: subprocess.Popen[bytes], leftovers: Leftovers) -> None:
        """Record all current descendant processes, since some may outlive their parent."""
        with suppress(psutil.Error):
            if self._fork_server is not None:
                server = psutil.Process(self._fork_server)
                servers = server.children()
                workers = [child for one in servers for child in one.children(recursive=True)]
                self._forked |= {child.pid: child for child in workers}
                # If the server was killed before it had workers, a stub has started another server.
                # A stub that cannot use the server becomes the worker itself.
                self._has_forked |= bool(workers)
                self.workers_left = bool(workers) or not (self._has_forked and _is_alive(server))
            for child in psutil.Process(process.pid).children(recursive=True):
                self._started[child.pid] = child
                with suppress(psutil.Error):  # this child has ended
                    # Wait until the launcher's daemon, if any, has connected and started a worker.
                    if self._open_to_all and not child.name().startswith("hydra"):
                        self._open_to_all = False
                        move_to_loopback(process.pid)
        leftovers.note([*self._forked, *self._started])

    def end(self, process: subprocess.Popen[bytes], leftovers: Leftovers) -> None:
        """Kill all remaining processes, first giving mpirun a chance to stop any remote ones."""
        self.note(process, leftovers)
        if process.poll() is None and not self._launched.local_processes:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_TERMINATE_SECONDS)
        # Fork servers exit on their own unless there are workers to replace. We identify them only
        # now because a server has its parent's command line until it calls exec.
        others = [child for child in self._started.values() if not _is_fork_server(child)]
        family = [*self._forked.values(), *others]
        trackers = list(filter(is_tracker, family))
        killed = _kill([child for child in family if child not in trackers])
        process.kill()
        process.wait()
        self._wait_for(killed, DYING_SECONDS)
        self._wait_for(trackers, TRACKER_SECONDS)
        _kill(trackers)

    def _wait_for(self, processes: list[psutil.Process], seconds: float) -> None:
        """Wait until the processes exit, `seconds` pass, or another stop signal arrives."""
        deadline, signals = time.monotonic() + seconds, len(self._asked)
        while any(map(_is_alive, processes)) and time.monotonic() < deadline:
            if len(self._asked) > signals:
                break
            time.sleep(0.005)


def _kill(processes: list[psutil.Process]) -> list[psutil.Process]:
    """Send SIGKILL to the processes, and return those that were signaled successfully."""
    killed = []
    for process in processes:
        with suppress(psutil.Error):
            process.kill()
            killed.append(process)
    return killed


def _is_fork_server(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return FORK_SERVER in process.cmdline()
    return False


def _is_alive(process: psutil.Process) -> bool:
    """Return whether the process is still running. A zombie process counts as dead."""
    with suppress(psutil.Error):
        # A process looks like a zombie once its main thread exits, but its last thread frees
        # memory.
        is_zombie = process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
        return process.is_running() and not is_zombie
    return False
