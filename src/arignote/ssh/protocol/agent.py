"""What the launcher asks the agent of a host.

A request `in_turn` raises a UserError if the agent cannot fulfill it, and a LostHostError if the
connection has ended. The others raise an OSError in both cases. `key` is always that of an
`Original` which has a mirror on that host.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

from arignote.ssh.disk.amount import Amount
from arignote.ssh.disk.changes import Change
from arignote.ssh.disk.listing import Entry, Listing
from arignote.ssh.disk.presence import Presence
from arignote.ssh.protocol.process import Process
from arignote.ssh.rpc.interfaces import in_turn


class Facts(NamedTuple):
    """What an agent reports about its host's software, GPUs and addresses."""

    code: str
    """A hash of Arignote's source. It is empty on the launcher's own host."""
    torch: str
    """The version of torch. It is empty on the launcher's own host."""
    packages: dict[str, str]
    """The versions of all packages. It is empty on the launcher's own host."""
    gpus: int
    """The number of GPUs, or 0 if the launcher has not asked for it."""
    addresses: list[str]
    """The IP addresses of all interfaces."""
    ssh_addresses: list[str]
    """The addresses of the client and of the server in the ssh connection to this host."""
    programs: list[str]
    """The installed programs that can carry files, the best first."""
    home: str
    """The home folder of the account."""
    cuda: str
    """The version of CUDA that torch is built for, if any."""
    driver: str
    """The version of NVIDIA's driver, if `cuda` is not empty and the host has one."""
    compiler_problem: str
    """What Triton misses, if this is another host than the launcher's and it has GPUs."""
    visible_gpus: int
    """The number of GPUs that torch will see. For AMD's, it may be 1 although there are more."""
    gpu_names: list[str]
    """The models of all GPUs, including those that the user has hidden."""
    gpu_problem: str
    """Why torch will see no GPU although the host has one, and what to do."""
    triton_key: str = ""
    """With such a problem, what a module from another host must fit (`triton_module.py`)."""


class Reached(NamedTuple):
    """A trial connection to the master port."""

    address: str
    """The first host's address that has answered."""
    source: str
    """The address from which the first host has seen it come. Behind NAT, it is the router's."""


class MirrorName(NamedTuple):
    """A mirror lies at `DIGEST-N/work/FOLDER`."""

    digest: str
    folder: str
    is_pooled: bool = False
    """Whether runs with other paths use it too, and so must leave an unfinished one alone."""


class Reopened(Enum):
    """What has become of the mirror of an interrupted run."""

    ABSENT = auto()
    TAKEN = auto()
    """A later run has used it, and so has fetched its files."""
    CLEAN = auto()
    HAS_LEFTOVERS = auto()
    """In these two cases it is locked now."""


class Scanned(NamedTuple):
    """What a mirror has before a transfer."""

    has_leftovers: bool
    cache_paths: list[str]
    idle_seconds: float
    """These two are the arguments of `caches.outdated`."""


class Prepared(NamedTuple):
    """What a mirror needs in a transfer."""

    files: list[str]
    doubtful: dict[str, str]
    """The hashes of files whose originals have the old size and time, but a new ctime or inode."""
    kept: int
    aside: str
    """How many files of an earlier run have gone aside, and where."""


class WriteState(Enum):
    """How far a run has got with a file."""

    CLOSED = auto()
    OPEN = auto()
    UNKNOWN = auto()
    """The agent has ended before it saw the file."""


class Leftover(NamedTuple):
    """A file that a run has written in a mirror, and that has not come back."""

    entry: Entry
    state: WriteState
    bases: list[Entry]
    """What the launcher's folder has at its path, unless the user has changed that."""
    folder: str
    """The nearest folder above it that the launcher's folder had."""


class Host(Protocol):
    """The host itself. `host/machine.py` answers."""

    @in_turn
    def facts(self, *, counts_gpus: bool, is_remote: bool, offered: dict[str, str]) -> Facts:
        """Return the facts of this host, whose workers get the `offered` variables."""

    @in_turn
    def use_triton_module(self, key: str, data: bytes = b"") -> bool:
        """Use Triton's module if it fits; without `data`, take that of an earlier run."""

    @in_turn
    def clock(self) -> float:
        """Return the time of day."""

    @in_turn
    def exists(self, path: str) -> bool:
        """Return whether anything has this path."""

    @in_turn
    def enter(self, path: str) -> None:
        """Make this the agent's current folder."""

    @in_turn
    def inode(self) -> int:
        """Return the inode of the current folder."""

    @in_turn
    def add_usual_names(self, targets: dict[str, str]) -> None:
        """Let these names lead to their targets, for as long as the agent lives."""


class Port(Protocol):
    """The host's master port. `host/ports.py` answers."""

    @in_turn
    def reserve(self, port: int) -> int:
        """Reserve `port`, or any free one for 0; return its number."""

    @in_turn
    def listen(self, word: str, *, everywhere: bool) -> None:
        """Send `word` to whoever connects to the reserved port, and then that peer's address."""

    @in_turn
    def stop_listening(self) -> None:
        """Free the port for torchrun."""

    @in_turn
    def dial(self, addresses: list[str], port: int, word: str, seconds: float) -> Reached | None:
        """Return a connection that is answered with `word` in time, if possible the first one."""

    @in_turn
    def is_exposed(self, port: int) -> bool:
        """Return whether something listens on this port outside loopback."""


class Transfer(Protocol):
    """The rsync or tar that receives files before a start. `files/transfer.py` answers."""

    @in_turn
    def begin(self, command: list[str], folder: str) -> None:
        """Start the program in this folder."""

    @in_turn
    def end(self) -> str:
        """Send what the program prints until it ends; return what went wrong, if anything."""


class Mirrors(Protocol):
    """The host's mirrors. `host/files.py` answers, mostly through `files/mirror.py`."""

    @in_turn
    def open(
        self, key: str, name: MirrorName, run: str, number: int | None, former: MirrorName | None
    ) -> tuple[int, str]:
        """Lock a mirror; return its number and its path. A new one takes a `former` one's files."""

    @in_turn
    def reopen(self, key: str, path: str, run: str) -> Reopened:
        """Lock the mirror that an interrupted run has had at this path, if this host has it."""

    @in_turn
    def release(self, key: str) -> None:
        """Unlock a mirror."""

    @in_turn
    def scan(self, key: str) -> Scanned:
        """List a mirror. Each transfer makes this request and the next three."""

    @in_turn
    def compare(self, key: str, digests: dict[str, str]) -> list[str]:
        """Return the folders that have changed on either side, given the launcher's digests."""

    @in_turn
    def prepare(
        self, key: str, folders: dict[str, bytes], outdated: list[str], lazy: Collection[str]
    ) -> Prepared:
        """Make a mirror equal to its original, except for the files that must be sent."""

    @in_turn
    def commit(self, key: str, withheld: list[str]) -> None:
        """The files have arrived, except for those that the launcher has `withheld`."""

    @in_turn
    def follow(
        self, disks: dict[str, int], ahead: float, ranks: Sequence[int], aliases: dict[str, int]
    ) -> tuple[str, str]:
        """Serve the workers; return the address of their socket, and their sentinels' folder.

        Args:
            disks: for the key of each mirror here, its number among that folder's disks.
        """

    @in_turn
    def recover(self, key: str, disk: int, ahead: float) -> list[tuple[Change, Leftover]]:
        """Start a service that only offers a mirror's leftovers, and return those."""

    @in_turn
    def placeholders(self) -> list[str]:
        """Return the paths that the services have not fetched."""

    @in_turn
    def begun_saves(self, key: str) -> list[str]:
        """Return the checkpoints that the Trainer has begun in a mirror."""

    @in_turn
    def end_services(self) -> None:
        """Stop following the mirrors, and remove what was on its way."""

    def note_transfer(self) -> None:
        """Let the workers know that files fill the link."""


class External(Protocol):
    """The paths outside the working folder. `host/external_paths.py` answers."""

    @in_turn
    def file_time(self) -> int:
        """Return the earliest time that a file can get if it is written now."""

    @in_turn
    def real_paths(self, paths: list[str]) -> list[str]:
        """Return the paths without symlinks; one that this host lacks is empty."""

    @in_turn
    def measure(self, paths: list[str]) -> Amount:
        """Return how much this host has at these paths."""

    @in_turn
    def fingerprint(self, paths: list[str], *, reads: bool) -> str:
        """Return a digest of the files at these paths, with their contents or else their times."""

    @in_turn
    def written_at(self, paths: list[str], since_ns: int) -> dict[str, Listing]:
        """Return the files at these paths that have changed since; a file's own name is empty."""

    def has_old_files(self, paths: list[str]) -> bool:
        """Return whether one of these folders has a file from before the workers' start."""

    def examine(self, asked: Sequence[tuple[list[str], bool]]) -> list[Presence | None]:
        """Return `presence.examine` for each list of paths, and whether to list them."""

    @in_turn
    def lacks_in_hub(
        self,
        cache: str,
        entry: str,
        paths: list[str],
        refs: dict[str, str],
        offered: dict[str, str],
        variables: dict[str, str],
    ) -> list[str] | None:
        """Return the files that a Hugging Face cache's entry lacks; None at another commit."""

    @in_turn
    def stage_for_hub(self, paths: list[str]) -> str:
        """Return a folder for these files of that entry."""

    @in_turn
    def add_to_hub(self) -> None:
        """Move the files from that folder into the entry."""


class Torchrun(Protocol):
    """The host's workers. `host/torchrun.py` answers."""

    @in_turn
    def warm_up(self, offered: dict[str, str], variables: dict[str, str]) -> None:
        """Begin to import torch, with the variables that `start` will probably get."""

    @in_turn
    def can_start(self, words: Sequence[str], offered: dict[str, str]) -> bool:
        """Return whether this host has the script or the program that the words begin with."""

    @in_turn
    def start(
        self,
        options: list[str],
        words: Sequence[str],
        ranks: list[int],
        offered: dict[str, str],
        variables: dict[str, str],
        restarts: int,
        terminal: dict[str, list[int]],
        files: Mapping[str, Any] | None,
        program: dict[str, Any] | None,
    ) -> list[str]:
        """Start torchrun in the current folder; return the offered variables that were left out."""

    @in_turn
    def signal(self, number: int) -> int:
        """Send the workers a signal; return how many have got it."""

    @in_turn
    def resize(self, size: list[int]) -> None:
        """Give worker 0's terminal these columns and lines."""

    @in_turn
    def stop(self, patience_seconds: float) -> None:
        """End all processes after this time, and send what the workers have printed last."""


class Agent(Protocol):
    """All requests of the launcher. `host/agent.py` has the parts."""

    @property
    def host(self) -> Host: ...

    @property
    def process(self) -> Process: ...

    @property
    def port(self) -> Port: ...

    @property
    def transfer(self) -> Transfer: ...

    @property
    def mirrors(self) -> Mirrors: ...

    @property
    def external(self) -> External: ...

    @property
    def torchrun(self) -> Torchrun: ...
