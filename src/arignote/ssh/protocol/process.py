"""The RPC interface for managing the agents (Arignote's helper processes) on a host."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from arignote.ssh.rpc.interfaces import in_turn


class Identity(NamedTuple):
    """The PID and start time of an agent process, used to check that it is still running."""

    pid: int
    start: str


class Process(Protocol):
    """RPC requests that manage a host's helper processes, implemented in `host/process.py`."""

    @in_turn
    def allow_open_files(self, count: int) -> None:
        """Raise the limit on open files to `count`, or as far as the user's privileges allow."""

    @in_turn
    def outlast(self, seconds: float) -> Identity:
        """Set the agent's timeout for an unresponsive launcher, and return the agent's identity."""

    @in_turn
    def other_tags(self) -> list[str]:
        """Return the tags that identify this user's other Arignote agents on the host."""

    @in_turn
    def end_others(self, tags: list[str]) -> None:
        """Stop the agents with these tags and all their processes, and wait for them to exit."""
