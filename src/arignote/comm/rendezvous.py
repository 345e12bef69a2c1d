"""Rendezvous for workers that run without MPI, using torch.distributed's key-value store.

torchrun keeps its store when it restarts the workers, and hosts may count restarts differently. So
worker 0 generates a unique key prefix for each launch or restart.
"""

from __future__ import annotations

import itertools
import json
import os
import platform
import sys
import time
import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlparse

import arignote
from arignote.base.env_vars import CONNECT_VARIABLE, CONTROL_VARIABLE
from arignote.base.errors import LostWorkerError, UserError
from arignote.base.internals.ddp import default_store
from arignote.base.lazy import LazyModule
from arignote.base.network import is_loopback_name
from arignote.comm import agreement, master_port, waiting
from arignote.comm.base import Peer
from arignote.comm.connect_mode import advice_after_restart, is_forwarding_asked

dist: Any = LazyModule("torch.distributed")
_ADDRESS_VARIABLES = ("MASTER_ADDR", "MASTER_PORT")
_NAMESPACES = ("pid", "net", "mnt", "user")
"""Workers in different Linux namespaces cannot open each other's memory, sockets or files."""
_NAP_SECONDS = 0.01
_LEAVE_SECONDS = 5.0
_GATHER_SECONDS = 60.0


@dataclass(frozen=True)
class Rendezvous:
    """The rank, world size and store settings of a worker, as passed to `init_process_group`."""

    rank: int
    size: int
    init_method: str = "env://"
    store: Any = None
    timeout: timedelta | None = None
    """How long to wait for the other workers, if the script specified a timeout."""
    advice: str = ""
    """Overrides the default advice in the error about a worker that does not join."""
    uses_nccl: bool = False
    """Whether the script's own group would use NCCL."""


@dataclass(frozen=True)
class Members:
    """The workers that have joined the rendezvous and can communicate through its store."""

    store: Any
    """The rendezvous store, prefixed for this launch of the workers."""
    rank: int
    peers: tuple[Peer, ...]
    notes: agreement.Notes
    master: str
    """The name or address at which this worker has reached the store."""
    _gathers: Iterator[int] = field(default_factory=itertools.count)

    @property
    def remote(self) -> list[int]:
        """The ranks that this worker cannot reach over loopback."""
        own = self.notes[self.rank]["network"]
        return [rank for rank, note in enumerate(self.notes) if note["network"] != own]

    @property
    def is_first_of_host(self) -> bool:
        """Whether this worker has the lowest rank on its host."""
        return [peer.host for peer in self.peers].index(self.peers[self.rank].host) == self.rank

    @property
    def start(self) -> str:
        """A unique ID for this launch or restart of the workers."""
        return str(self.notes[0]["word"])

    def gather(self, name: str, item: Any) -> list[Any]:
        """All-gather a JSON-serializable `item` through the store. All ranks must call this."""
        name = f"{name} {next(self._gathers)}"
        with _store_errors(self.rank):
            self.store.set(f"{name}/{self.rank}", json.dumps(item))
            if missing := self._wait(name, _GATHER_SECONDS):
                raise LostWorkerError(
                    f"{missing[0]} stopped responding during startup. Check its output."
                )
            return [json.loads(text) for text in self.store.multi_get(self._keys(name))]

    def refuse(self, problems: Iterable[str]) -> None:
        """Leave the rendezvous and raise a UserError with the first of `problems`, if any.

        All ranks must pass the same problems.
        """
        for line in problems:
            self.leave()
            raise UserError(line)

    def leave(self) -> None:
        """Leave the rendezvous, keeping the store alive briefly for workers that still read it."""
        # torchrun closes its store when any of its workers fails.
        is_under_first_torchrun = os.environ.get("GROUP_RANK") == "0"
        with suppress(dist.DistError):
            self.store.set(f"left/{self.rank}", "")
            if self.rank == 0 or is_under_first_torchrun:
                self._wait("left", _LEAVE_SECONDS)

    def _keys(self, name: str) -> list[str]:
        return [f"{name}/{peer.rank}" for peer in self.peers]

    def _wait(self, name: str, seconds: float) -> list[Peer]:
        """Wait for every worker to set its `name` key, and return the workers that timed out."""
        keys = self._keys(name)
        deadline = time.monotonic() + seconds
        while not self.store.check(keys):
            if time.monotonic() > deadline:
                return [peer for peer in self.peers if not self.store.check([keys[peer.rank]])]
            time.sleep(_NAP_SECONDS)
        return []


def default_group_size() -> int:
    """Return the size of torch's default process group, or 0 if there is none."""
    has_group = "torch" in sys.modules and dist.is_available() and dist.is_initialized()
    return int(dist.get_world_size()) if has_group else 0


def size_in_variables() -> int:
    """Return WORLD_SIZE from the environment, or 1 if RANK or WORLD_SIZE is not set."""
    return _number("WORLD_SIZE", 1) if "RANK" in os.environ else 1


def find_rendezvous(*, may_use_mpi: bool) -> Rendezvous | None:
    """Get the rendezvous from the default process group or the environment, or return None.

    Raises:
        UserError: WORLD_SIZE is above 1, but the master address is missing and MPI cannot be used.
    """
    if (size := default_group_size()) > 1:
        return Rendezvous(dist.get_rank(), size, store=default_store())
    if (size := size_in_variables()) <= 1:
        return None
    missing = [name for name in _ADDRESS_VARIABLES if not os.environ.get(name)]
    if missing and not may_use_mpi:
        raise UserError(
            f"WORLD_SIZE is {size}, but {missing[0]} is not set. Start the workers with torchrun "
            f"or `arignote run -n {size} SCRIPT`, or unset RANK to train in a single process."
        )
    return None if missing else Rendezvous(_number("RANK", 0), size)


def with_place_from_url(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `init_process_group`, with rank and world size moved out of the URL.

    >>> with_place_from_url({"init_method": "tcp://a:1?rank=1&world_size=2&use_libuv=0"})
    {'init_method': 'tcp://a:1?use_libuv=0', 'rank': 1, 'world_size': 2}
    """
    arguments = dict(given)
    address, _, query = (given.get("init_method") or "").partition("?")
    fields = dict(parse_qsl(query))
    for name in ("rank", "world_size"):
        if name in fields and given.get(name) in (-1, None):
            arguments[name] = int(fields.pop(name))
            arguments["init_method"] = f"{address}?{urlencode(fields)}" if fields else address
    return arguments


def rendezvous_for(
    given: Mapping[str, Any], timeout: timedelta, *, uses_nccl: bool = False
) -> Rendezvous | None:
    """Build a `Rendezvous` from the arguments of `init_process_group`.

    Return None if there is only one worker, or if the init method is `mpi://`.
    """
    rank, size = given.get("rank", -1), given.get("world_size", -1)
    rank = _number("RANK", -1) if rank in (-1, None) else rank
    size = _number("WORLD_SIZE", 1) if size in (-1, None) else size
    init_method = given.get("init_method") or "env://"
    if size <= 1 or init_method == "mpi://":
        return None
    return Rendezvous(rank, size, init_method, given.get("store"), timeout, uses_nccl=uses_nccl)


def _number(variable: str, default: int) -> int:
    try:
        return int(os.environ.get(variable, default))
    except ValueError:
        raise UserError(
            f"{variable} must be an integer, but got {os.environ[variable]!r}"
        ) from None


def wait_for_workers(rendezvous: Rendezvous, seconds: float) -> Members:
    """Wait until all workers have joined the rendezvous, and return their details.

    Raises:
        UserError: the rank or the address of the store is not valid, or the workers' versions
            of Arignote cannot work together.
        LostWorkerError: the store cannot be reached, or a worker did not join in time.
    """
    rank, size, store = rendezvous.rank, rendezvous.size, rendezvous.store
    if not 0 <= rank < size:
        raise UserError(
            f"rank {rank} is out of range for {size} workers. Set RANK to a value from 0 to "
            f"{size - 1}."
        )
    timeout = rendezvous.timeout or timedelta(seconds=seconds)
    with _store_errors(rank):
        if store is None:
            store = _open_store(rendezvous, timeout)
        start = _Start(dist.PrefixStore("arignote", store), rendezvous, timeout.total_seconds())
        fresh = start.lead() if rank == 0 else start.follow()
        notes = [json.loads(text) for text in fresh.multi_get([*map(_key, range(size))])]
    hosts = host_names([(note["name"], note["system"]) for note in notes])
    peers = tuple(Peer(other, hosts[other], note["pid"]) for other, note in enumerate(notes))
    members = Members(fresh, rank, peers, notes, master_port.master_of(store) or notes[0]["name"])
    members.refuse(agreement.incompatible_versions(notes))
    return members


def _open_store(rendezvous: Rendezvous, timeout: timedelta) -> Any:
    with master_port.for_run(may_span_hosts=_may_need_relay(rendezvous)):
        has_address = rendezvous.init_method.startswith(("env:", "tcp:"))
        is_launched = has_address and rendezvous.size == size_in_variables()
        port = str(urlparse(rendezvous.init_method).port or os.environ.get("MASTER_PORT"))
        if is_launched and (store := master_port.store_of_launcher(rendezvous.rank, port, timeout)):
            return store
        place = rendezvous.init_method, rendezvous.rank, rendezvous.size
        with master_port.naming_used_port(port):
            return next(dist.rendezvous(*place, timeout=timeout))[0]


def _may_need_relay(rendezvous: Rendezvous) -> bool:
    """Return whether the run may span hosts and need the relay on the master port."""
    if is_forwarding_asked():
        return os.environ.get("LOCAL_WORLD_SIZE") != str(rendezvous.size)
    master = urlparse(rendezvous.init_method).hostname or os.environ.get("MASTER_ADDR", "")
    is_one_host = (
        os.environ.get("LOCAL_WORLD_SIZE") == str(rendezvous.size)
        or os.environ.get("SLURM_JOB_NUM_NODES") == "1"
        or is_loopback_name(master)
    )
    return any(map(os.environ.get, agreement.RULE_VARIABLES)) and not is_one_host


def _rule_setting() -> str:
    names = filter(os.environ.get, (*agreement.RULE_VARIABLES, CONNECT_VARIABLE))
    return " ".join(f"{name}={os.environ[name]}" for name in names)


def _advice_for_absence(size: int) -> str:
    if os.environ.get(CONTROL_VARIABLE):
        # Our launcher gives all workers the same environment, and detects a lost host itself.
        return (
            "A host may still be starting up or loading data. Otherwise, check that every worker "
            "reaches init_process_group or its first arignote call."
        )
    if advice := advice_after_restart():
        return advice
    if rule := _rule_setting():
        return (
            f"Check that every host has Arignote {arignote.__version__} and sets {rule}. Also "
            f"check that all {size} workers were started and reach init_process_group."
        )
    return (
        f"Check that all {size} workers were started with the same script and environment "
        "variables, and that each of them reaches the script's first call to arignote."
    )


@contextmanager
def _store_errors(rank: int) -> Iterator[None]:
    """Convert errors from PyTorch's store into UserError or LostWorkerError."""
    try:
        yield
    except UserError:
        raise  # The port-in-use error is also a DistError.
    except ValueError as error:
        raise UserError(f"rendezvous failed: {first_line(error)}") from None
    except dist.DistError as error:
        raise LostWorkerError(
            f"worker {rank} cannot reach the torch.distributed rendezvous store "
            f"({first_line(error)}). Check that all workers were started and can connect to "
            "MASTER_ADDR on MASTER_PORT."
        ) from None


def first_line(error: Exception) -> str:
    """Return the first line of a PyTorch error, without any C++ traceback that follows."""
    return str(error).strip().partition("\n")[0]


def host_names(hosts: Sequence[tuple[str, str]]) -> list[str]:
    """Return a name for each (host name, system ID) pair, adding a suffix if systems share a name.

    >>> host_names([("a", "x"), ("a", "y"), ("a", "x")])
    ['a', 'a#2', 'a']
    """
    systems: dict[str, dict[str, int]] = defaultdict(dict)
    names = []
    for name, system in hosts:
        number = systems[name].setdefault(system, len(systems[name]) + 1)
        names.append(name if number == 1 else f"{name}#{number}")
    return names


def _system(namespaces: Sequence[str] = _NAMESPACES) -> str:
    """Return an ID for this machine and container, since host names may not be unique."""
    parts = []
    with suppress(OSError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
    for name in namespaces:
        with suppress(OSError):
            parts.append(str(Path("/proc/self/ns", name).readlink()))
    return " ".join(parts)


def _key(rank: int) -> str:
    return f"worker/{rank}"


class _Start:
    """The handshake in which the workers agree on a new key prefix in the rendezvous store.

    The store may still hold keys from earlier launches. Each worker posts a random token, and
    worker 0 replies to it with the key prefix for this launch. Replying to the token of a dead
    worker is harmless.
    """

    def __init__(self, store: Any, rendezvous: Rendezvous, seconds: float) -> None:
        self._store = store
        self._rank = rendezvous.rank
        self._size = rendezvous.size
        advice = rendezvous.advice or _advice_for_absence(rendezvous.size)
        self._advice = advice[:1].upper() + advice[1:]
        self._seconds = seconds
        self._begun = time.monotonic()
        self._has_spoken = False
        place = {"name": platform.node(), "system": _system(), "pid": os.getpid()}
        place["network"] = _system(["net"]) or platform.node()
        place["word"] = uuid.uuid4().hex
        self._note = json.dumps(place | agreement.own_setup())

    def lead(self) -> Any:
        """Send a new key prefix to all workers, wait for them, and return the prefixed store."""
        name = uuid.uuid4().hex
        fresh, missing = dist.PrefixStore(name, self._store), list(range(1, self._size))
        while missing := _absent(fresh, missing):
            for rank in missing:
                if self._store.check([f"question/{rank}"]):
                    word = self._store.get(f"question/{rank}").decode()
                    self._store.set(f"answer/{word}", name)
            self._pause(missing)
        fresh.set(_key(0), self._note)
        return fresh

    def follow(self) -> Any:
        """Get the key prefix from worker 0, wait for all workers, and return the prefixed store."""
        word = uuid.uuid4().hex
        self._store.set(f"question/{self._rank}", word)
        while not self._store.check([f"answer/{word}"]):
            self._pause([0])
        fresh = dist.PrefixStore(self._store.get(f"answer/{word}").decode(), self._store)
        fresh.set(_key(self._rank), self._note)
        missing = list(range(1, self._size))
        # Worker 0 writes its key last.
        while not fresh.check([_key(0)]):
            # Polling every worker's key would overload the store, and is only needed to report who
            # is missing.
            if time.monotonic() - self._begun > min(self._seconds, waiting.NOTICE_SECONDS) / 2:
                missing = _absent(fresh, missing)
            self._pause(missing or [0])
        return fresh

    def _pause(self, missing: Sequence[int]) -> None:
        waited = time.monotonic() - self._begun
        names = ", ".join(f"worker {rank}" for rank in missing)
        if waited > self._seconds:
            raise LostWorkerError(
                f"{names} did not join the run within {self._seconds:g} s. {self._advice}"
            )
        if waited > waiting.NOTICE_SECONDS and not self._has_spoken:
            self._has_spoken = True
            first_of_host = self._rank - _number("LOCAL_RANK", 0)
            # Only the lowest rank that has joined on each host prints the message.
            if all(rank in missing for rank in range(first_of_host, self._rank)):
                waiting.say(f"waiting for {names} to join the run. {self._advice}")
        time.sleep(_NAP_SECONDS)


def _absent(store: Any, ranks: Sequence[int]) -> list[int]:
    return [rank for rank in ranks if not store.check([_key(rank)])]
