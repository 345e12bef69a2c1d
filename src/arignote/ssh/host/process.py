"""Handle the launcher's requests to configure the agent process and to stop orphaned agents."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Collection, Iterator
from contextlib import suppress

import psutil

from arignote.ssh import tags
from arignote.ssh.channel import Channel
from arignote.ssh.protocol import process as protocol

_CLEAN_UP_SECONDS = 10.0
_LOOK_SECONDS = 0.02


class Process(protocol.Process):
    """Sets this agent's file limit and timeout, and finds or stops other agents on the host."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        # Child processes must not inherit the tag, or they would be mistaken for agents.
        self._tag = os.environ.pop(tags.TAG_VARIABLE, "")

    def allow_open_files(self, count: int) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        # Only root may raise the hard limit.
        for limits in ((count, max(count, hard)), (hard, hard)) if count > soft else ():
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
                return

    def outlast(self, seconds: float) -> protocol.Identity:
        self._channel.patience_seconds = seconds
        return protocol.Identity(os.getpid(), tags.start_of(os.getpid()))

    def other_tags(self) -> list[str]:
        return sorted({tag for tag, _ in _tagged()} - {self._tag})

    def end_others(self, tags: list[str]) -> None:
        _end([process for tag, process in _tagged() if tag in tags])

    def end_tunnels(self) -> None:
        """Stop our tunnels' remote commands, which could take hours to notice a lost connection."""
        for tag, process in _tagged():
            if tag == self._tag:
                with suppress(psutil.Error):
                    process.terminate()


def _tagged() -> Iterator[tuple[str, psutil.Process]]:
    """Yield the tag and process of each other agent or tunnel command that this user runs."""
    for pid in set(psutil.pids()) - {os.getpid()}:
        with suppress(psutil.Error, OSError):
            if os.stat(f"/proc/{pid}").st_uid == os.geteuid():  # noqa: PTH116
                process = psutil.Process(pid)
                if tag := process.environ().get(tags.TAG_VARIABLE):
                    yield tag, process


def _end(agents: Collection[psutil.Process]) -> None:
    """Terminate the given agent processes, and kill those that do not exit in time.

    SIGTERM comes first because an agent records which files are complete as it exits.
    """
    for agent in agents:
        with suppress(psutil.Error):
            agent.terminate()
            agent.resume()
    everyone = list(agents)
    for agent in _left_of(agents):
        with suppress(psutil.Error):
            everyone += agent.children(recursive=True)
    for process in reversed(everyone):
        with suppress(psutil.Error):
            process.kill()
    _left_of(everyone)


def _left_of(processes: Collection[psutil.Process]) -> list[psutil.Process]:
    """Wait for the processes to exit, and return those still running after the timeout."""
    deadline = time.monotonic() + _CLEAN_UP_SECONDS
    while (left := list(filter(_is_running, processes))) and time.monotonic() < deadline:
        time.sleep(_LOOK_SECONDS)
    return left


def _is_running(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        # A zombie process keeps its locks until its last thread has exited.
        is_dead = process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
        return bool(process.is_running() and not is_dead)
    return False
