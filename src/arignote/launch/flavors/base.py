"""The common interface for process launchers ("flavors"), such as mpirun and srun."""

from __future__ import annotations

import re
import signal
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from types import MappingProxyType

from arignote.base import control
from arignote.launch_common.placement import Placement

LOOPBACK = "lo"


@dataclass(frozen=True)
class Job:
    """A description of the processes to launch, from which the launcher's command line is built."""

    program: str
    """The path of mpirun, mpiexec or srun."""
    placement: Placement
    bind: bool
    """Bind workers to cores."""
    command: tuple[str, ...]
    """The command line of one worker."""
    environment: dict[str, str] = field(default_factory=dict)
    """The environment variables that the workers need on every host."""
    extra: tuple[str, ...] = ()
    """Extra launcher arguments from the user."""
    as_root: bool = False
    tune_ethernet: bool = False
    """Whether to tune Open MPI's TCP transport. The user's own settings take precedence."""
    on_one_host: bool = False
    """All workers run on this host."""
    launcher_environment: dict[str, str] = field(default_factory=dict)
    """The full environment of the launcher process."""
    daemons: tuple[IPv4Interface, ...] = ()
    """The addresses of the launcher (first) and its daemons. If empty, any address may be used."""
    chosen: str = ""
    """The names of the MPI network settings that the user has set on any host."""
    lacks_folder: bool = False
    """Whether the working directory is missing on a host, so `command` changes directory itself."""


@dataclass(frozen=True)
class Death:
    """A killed process, as reported by the launcher or by another worker."""

    signal: int | None
    """The signal number: 0 if the process exited, and None if we only know it disconnected.
    """
    rank: int | None = None
    pid: int | None = None
    host: str | None = None
    launcher: bool = False
    """Whether the killed process was the launcher itself."""


class Flavor(ABC):
    """Base class for launchers such as mpirun: builds the command and parses error output.

    Launchers print long messages about failed processes ("noise"). The supervisor suppresses them
    and prints a short message instead. To recognize them, it calls `starts_noise` and `ends_noise`
    on each line and then `is_noise` on the whole message, since a user's program may print
    something similar.
    """

    has_launcher: bool = True
    """Whether a launcher process runs besides the workers."""
    environment: Mapping[str, str] = MappingProxyType({})
    """Default environment variables for the launcher process."""
    libraries: tuple[str, ...] = ()
    """The possible file names of the matching MPI library."""
    stays_on_host: bool = False
    """Whether the launcher needs only the loopback interface when all workers are local."""
    forwards_all: bool = False
    """Whether the launcher forwards its whole environment to the workers on all hosts."""
    names_first_failure: bool = False
    """Whether `death` always reports the original failure, not a process killed during cleanup."""
    noise_on_stdout: bool = False
    """Whether the launcher may also print its messages to stdout."""
    interrupt: signal.Signals = control.INTERRUPT
    """The signal to send to the launcher on Ctrl-C so that it signals a script's workers."""

    @abstractmethod
    def argv(self, job: Job) -> list[str]:
        """Return the full command line that launches `job`."""

    def starts_noise(self, line: str) -> bool:
        """Return whether this output line could be the start of a message from the launcher."""
        return False

    def ends_noise(self, lines: list[str]) -> bool:
        """Return whether the buffer holds either a complete launcher message or user output."""
        return True

    def is_noise(self, lines: list[str]) -> bool:
        """Return whether a complete message came from the launcher and not from the user's code."""
        return True

    def has_failed(self, noise: Sequence[str]) -> bool:
        """Return whether the launcher reported a failed process but left the others running."""
        return False

    def death(self, noise: str) -> Death | None:
        """Return the killed process that the launcher's error output names, if any."""
        return None


class Direct(Flavor):
    """Starts a single worker directly, without an MPI launcher."""

    has_launcher = False

    def argv(self, job: Job) -> list[str]:
        """Return the worker's command unchanged."""
        return list(job.command)


def search(noise: str, pattern: str) -> re.Match[str] | None:
    """Search launcher output for a regular expression, ignoring how its lines are wrapped."""
    return re.search(pattern, " ".join(noise.split()))
