"""The processes of a run on this host, of which none may outlive it."""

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
    """Remembers the descendants of MPI's launcher and of the fork server, and ends them.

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
        """Whether the MPI launcher listens on all interfaces without need."""

    def note(self, process: subprocess.Popen[bytes], leftovers: Leftovers) -> None:
        """Remember all descendants, since some outlive their parent."""
        with suppress(psutil.Error):
            if self._fork_server is not None:
                server = psutil.Process(self._fork_server)
                servers = server.children()
                workers = [child for one in servers for child in one.children(recursive=True)]
                self._forked |= {child.pid: child for child in workers}
                # If it was killed before it had workers, a stub has started another. A stub that
                # cannot use it becomes the worker itself.
                self._has_forked |= bool(workers)
                self.workers_left = bool(workers) or not (self._has_forked and _is_alive(server))
            for child in psutil.Process(process.pid).children(recursive=True):
                self._started[child.pid] = child
                with suppress(psutil.Error):  # this child has ended
                    # Only after its daemon, if it has one, has connected and started a worker.
                    if self._open_to_all and not child.name().startswith("hydra"):
                        self._open_to_all = False
                        move_to_loopback(process.pid)
        leftovers.note([*self._forked, *self._started])

    def end(self, process: subprocess.Popen[bytes], leftovers: Leftovers) -> None:
        """End what is left: first through mpirun if it reaches other hosts, then one by one."""
        self.note(process, leftovers)
        if process.poll() is None and not self._launched.local_processes:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_TERMINATE_SECONDS)
        # Fork servers end by themselves, unless there are workers to replace. They are told apart
        # only now, because before its exec a server has the command line of its parent.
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
        """Return when these processes have ended, after `seconds`, or at a further signal."""
        deadline, signals = time.monotonic() + seconds, len(self._asked)
        while any(map(_is_alive, processes)) and time.monotonic() < deadline:
            if len(self._asked) > signals:
                break
            time.sleep(0.005)


def _kill(processes: list[psutil.Process]) -> list[psutil.Process]:
    """Kill these processes, and return those that have got the signal."""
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
    """Whether it still runs; a zombie does not, and may stay if its parent has gone."""
    with suppress(psutil.Error):
        # It looks like one as soon as its first thread has ended, but the last frees its memory.
        is_zombie = process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
        return process.is_running() and not is_zombie
    return False
