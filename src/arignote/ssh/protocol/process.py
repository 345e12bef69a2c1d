"""What the launcher asks about an agent's own process, and about the other agents of its host."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from arignote.ssh.rpc.interfaces import in_turn


class Identity(NamedTuple):
    """By this a new login recognizes an agent; `start` is that of `tags.start_of`."""

    pid: int
    start: str


class Process(Protocol):
    """`host/process.py` answers."""

    @in_turn
    def allow_open_files(self, count: int) -> None:
        """Raise the limit of open files toward `count`, as far as this account may."""

    @in_turn
    def outlast(self, seconds: float) -> Identity:
        """From now on, wait so long for a silent launcher."""

    @in_turn
    def other_tags(self) -> list[str]:
        """Return the tags of this account's other agents."""

    @in_turn
    def end_others(self, tags: list[str]) -> None:
        """Return when the agents with these tags have ended, with all their processes."""
