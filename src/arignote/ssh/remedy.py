"""Collect the ways in which the hosts' inputs differ, so that one error can name all of them.

Any part of the launcher can report a difference. The run then stops before the workers start, or at
the next check if they are already running.
"""

from __future__ import annotations

import json
import math
import shlex
import threading
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.console import with_tilde


class Remedy(NamedTuple):
    """Suggested `--copy` and `--set` options. `str()` formats them for the command line."""

    copies: Sequence[Path] = ()
    environment: Sequence[str] = ()
    """The new value of `launch.environment`, or empty if it does not need to change."""
    copy_gb: float = 0.0
    """The size that `launch.copy_gb` must exceed, or 0 if the limit is high enough."""
    no_copies: Sequence[Path] = ()
    """Paths that cannot be copied. Only the user can decide to pass them to `--no-copy`."""

    def __bool__(self) -> bool:
        """Return whether there are options that a yes at the prompt would add."""
        return bool(self.copies or self.environment or self.copy_gb)

    def __str__(self) -> str:
        options = []
        if self.environment:
            setting = f"launch.environment={json.dumps([*self.environment])}"
            options.append(f"--set {shlex.quote(setting)}")
        options += [f"--copy {quoted(path)}" for path in self.copies]
        if self.copy_gb:
            options.append(f"--set launch.copy_gb={self.limit_gb}")
        return " ".join(options)

    def followed_by(self, later: Remedy) -> Remedy:
        """Merge these suggested options with a `later` suggestion."""
        return Remedy(
            list(dict.fromkeys([*self.copies, *later.copies])),
            list(dict.fromkeys([*self.environment, *later.environment])),
            max(self.copy_gb, later.copy_gb),
            list(dict.fromkeys([*self.no_copies, *later.no_copies])),
        )

    def advice(self, sizes: str) -> list[str]:
        """Return the sentences that name the options. `sizes` describes the paths in `copies`."""
        if len(self.copies) == 1:
            sizes = sizes.replace(with_tilde(self.copies[0]), "that path", 1)
        goal = f"upload {sizes}" if sizes else "use what the local host has on all hosts"
        lines = [f"Add {self} to {goal}."] if self else []
        if paths := dict.fromkeys([*self.copies, *self.no_copies]):
            options = " ".join(f"--no-copy {quoted(path)}" for path in paths)
            lines.append(f"To let each host use its own version, or none, add {options}.")
        return lines

    @property
    def limit_gb(self) -> int:
        """The suggested value for the `launch.copy_gb` setting, in whole gigabytes."""
        return math.floor(self.copy_gb) + 1


class Difference(NamedTuple):
    """An input, such as a file or an environment variable, that is not the same on `host`."""

    host: str
    what: str
    """A clause that describes the difference, such as "b is missing ~/data"."""
    remedy: Remedy = Remedy()
    advice: str = ""
    """Complete sentences with any advice other than the options in `remedy`."""
    is_confirmed: bool = True
    """False if only a remote host's report supports `remedy`. The prompt then leaves it out."""
    awaited: Path | None = None
    """The missing file, if the difference only counts once the workers have gone on without it."""


class Moment(Enum):
    """The points in a run at which the launcher checks the inputs."""

    FIRST_STEP = auto()
    """The workers are waiting before their first update."""
    LATER = auto()
    """The workers are running, or are waiting for each other in different collectives."""
    CRASH = auto()
    """A worker has failed."""
    END = auto()
    """All workers have exited successfully."""


Check = Callable[[Moment], Iterable[Difference]]


class Inputs:
    """The differences that were reported during a run, and the checks that look for more.

    Attributes:
        is_due: set while a report or a request is waiting for the next check.
        is_no_copy: returns whether the user allows a path to differ.
    """

    def __init__(self) -> None:
        self.is_no_copy: Callable[[Path], bool] = lambda _: False
        self._reported: dict[str, Difference] = {}
        self._checks: list[Check] = []
        self.is_due = threading.Event()

    @property
    def reported(self) -> list[Difference]:
        """The differences that were passed to `report`."""
        return list(self._reported.values())

    def report(self, difference: Difference) -> None:
        """Stop the run at the next check because of `difference`. Any thread may call this."""
        if self.counts(difference):
            self._reported.setdefault(difference.what, difference)
            self.request_check()

    def counts(self, difference: Difference) -> bool:
        """Return False if `--no-copy` covers all paths that `difference` is about."""
        paths = [*difference.remedy.copies, *difference.remedy.no_copies]
        return not (paths and all(map(self.is_no_copy, paths)))

    def add_check(self, check: Check) -> None:
        """Call `check` at every check. It runs outside the main thread, and may call the agents."""
        self._checks.append(check)

    def request_check(self) -> None:
        """Ask for another check, because an input may differ. Any thread may call this."""
        self.is_due.set()

    def check(self, moment: Moment) -> list[Difference]:
        """Run all checks, and return their results together with the reported differences."""
        self.is_due.clear()
        found = [one for check in self._checks for one in check(moment) if self.counts(one)]
        return list({one.what: one for one in (*self.reported, *found)}.values())


def quoted(path: Path) -> str:
    """Format a local path as a shell argument, abbreviating the home directory as `~`."""
    short = with_tilde(path)
    return f"~/{shlex.quote(short[2:])}" if short[0] == "~" else shlex.quote(short)
