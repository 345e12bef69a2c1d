"""What a launcher flavor (an MPI's mpirun, or srun) must provide."""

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
    """What is to be started."""

    program: str
    """The mpirun, mpiexec or srun."""
    placement: Placement
    bind: bool
    """Bind workers to cores."""
    command: tuple[str, ...]
    """The command line of one worker."""
    environment: dict[str, str] = field(default_factory=dict)
    """Variables that the workers need on every host."""
    extra: tuple[str, ...] = ()
    """Further arguments for the program, from the user."""
    as_root: bool = False
    tune_ethernet: bool = False
    """Set what makes Open MPI's TCP transport fast, unless the user has set it."""
    on_one_host: bool = False
    """All workers run on this host."""
    launcher_environment: dict[str, str] = field(default_factory=dict)
    """All variables that the program itself is started with."""
    daemons: tuple[IPv4Interface, ...] = ()
    """The addresses at which the program and its daemons meet, its own first; empty: any."""
    chosen: str = ""
    """The names of the user's own settings for MPI's network, on any host."""
    lacks_folder: bool = False
    """Whether a host lacks the current folder, so that `command` enters one itself."""


@dataclass(frozen=True)
class Death:
    """A process that was killed, as a launcher or another worker reported it."""

    signal: int | None
    """None: only known is that its connections broke. 0: it exited by itself."""
    rank: int | None = None
    pid: int | None = None
    host: str | None = None
    launcher: bool = False
    """It was the launcher itself."""


class Flavor(ABC):
    """One launcher.

    Launchers print long messages about failed processes. The supervisor holds these back and prints
    one line of its own. To recognize them it asks `starts_noise` and `ends_noise` for each line and
    then `is_noise` for the whole, since a user's program may print something similar.
    """

    has_launcher: bool = True
    """Whether a launcher process runs besides the workers."""
    environment: Mapping[str, str] = MappingProxyType({})
    """Variables for the program itself, unless the user has set them."""
    libraries: tuple[str, ...] = ()
    """File names of the MPI library that belongs to it."""
    stays_on_host: bool = False
    """Whether it needs only the loopback interface if all workers run on its host."""
    forwards_all: bool = False
    """Whether it gives its whole environment to the workers on all hosts."""
    names_first_failure: bool = False
    """Whether `death` never names a process that it has killed itself after another one failed."""
    noise_on_stdout: bool = False
    """Whether it may print its messages on stdout too."""
    interrupt: signal.Signals = control.INTERRUPT
    """What to send it on Ctrl-C so that it passes a signal on to a script's workers."""

    @abstractmethod
    def argv(self, job: Job) -> list[str]:
        """The whole command line."""

    def starts_noise(self, line: str) -> bool:
        """Whether this line may begin a message of the launcher."""
        return False

    def ends_noise(self, lines: list[str]) -> bool:
        """Whether the message is complete, or turned out to be the user's."""
        return True

    def is_noise(self, lines: list[str]) -> bool:
        """Whether a complete message is the launcher's."""
        return True

    def has_failed(self, noise: Sequence[str]) -> bool:
        """Whether its messages say that a process has failed, and it leaves the others alone."""
        return False

    def death(self, noise: str) -> Death | None:
        """The process that was killed, if the messages name it."""
        return None


class Direct(Flavor):
    """One worker, started without MPI."""

    has_launcher = False

    def argv(self, job: Job) -> list[str]:
        """The worker's own command."""
        return list(job.command)


def search(noise: str, pattern: str) -> re.Match[str] | None:
    """Search a message whose lines may be broken anywhere."""
    return re.search(pattern, " ".join(noise.split()))
