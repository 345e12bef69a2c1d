"""The newest state of a run in memory that outlives its workers, so that losing one costs little.

The fork server of a host holds two files in memory for each worker, and its workers inherit them.
A worker writes its state to the two in turn, and empties the older one once the newer is complete
on all workers. So one state is always complete, no matter which worker dies.
"""

from __future__ import annotations

import io
import math
import os
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import torch

from arignote.base.errors import CheckpointError
from arignote.base.files import memory_file
from arignote.base.internals import tree_leaves
from arignote.base.limits import free_memory_bytes
from arignote.base.log import session_logger
from arignote.engine.checkpoints import COMMON, WEIGHTS, CheckpointStore, worker_file
from arignote.engine.state_files import load_state, save_state, write_state

_SHARE = 0.008
"""The share of the time for writing states; what follows a write brings it to about 1 %."""
_FIRST_STEPS = 10
"""Steps between the first copy and the second. How long a step takes is only known afterwards."""
_TAG = 4
_MESSAGE_BYTES = 1 << 30
_files: dict[int, Sequence[int]] = {}
"""The descriptors of each worker's two files, by rank, as inherited from the fork server."""
_run = ""
"""The folder of the run to which these files belong."""


def reserve(run: str, rank: int, files: Sequence[int] = ()) -> Sequence[int]:
    """Create a worker's two files unless it has some, or take `files` that another process made.

    It closes those of any other run, and returns the new ones.
    """
    global _run
    if run != _run:
        for file in chain(*_files.values()):
            os.close(file)
        _files.clear()
        _run = run
    if rank in _files and not files:
        return ()
    for file in _files.get(rank, ()):
        os.close(file)
    _files[rank] = files or [memory_file(f"arignote-{rank}") for _ in range(2)]
    return _files[rank]


def held_files() -> Mapping[int, Sequence[int]]:
    """Return the descriptors of the files that this process holds, by rank."""
    return _files


class State(NamedTuple):
    """A run's state in three parts, as a checkpoint has them."""

    weights: Any
    common: Any
    """What else is equal on all workers."""
    own_part: Any
    """What differs between the workers."""


class _Copy(NamedTuple):
    """What one file holds, besides the step."""

    state: State
    """Only its own part, unless this worker is the first one of its host."""
    backups: dict[int, torch.Tensor]
    """The own parts of workers on another host, by rank, each as the bytes of a checkpoint file."""


class MemoryStore:
    """Writes and reads the newest states of a run, with all workers together.

    The first worker of each host writes what is equal on all workers. Each worker's own part is
    also written by one on the next host, its keeper, so that nothing is lost with a host.

    Args:
        store: where to write a checkpoint of what the other hosts hold, if one is lost.
        replaceable: whether others may replace these workers. If not, nothing is written.
        recover: whether to go on from a state that earlier workers left. If not, it is discarded.

    Attributes:
        first: the first worker of this host.
        due: the step after which to write the next state, or sys.maxsize for never.
        found: the newest state that is complete on all workers; None if there is none.
        found_at: its step.
        saved: whether a checkpoint was written instead, from what the hosts hold together.
    """

    def __init__(self, store: CheckpointStore, *, replaceable: bool, recover: bool) -> None:
        self._comm = comm = store.comm
        hosts = [peer.host for peer in comm.peers]
        self.first = hosts.index(hosts[comm.rank])
        self._on_host = [rank for rank, host in enumerate(hosts) if host == hosts[comm.rank]]
        self._keepers = _keepers(hosts)
        self._keeper = self._keepers.get(comm.rank)
        """The worker on the next host that keeps a backup of this worker's own part."""
        self._kept = [rank for rank, keeper in self._keepers.items() if keeper == comm.rank]
        """The workers whose backups this one keeps."""
        self._files: Sequence[int] = ()
        if replaceable:
            self._files = _files.get(comm.rank, ())
        usable = all(comm.allgather_object(bool(self._files), "looking for memory"))
        self.due = 1 if usable else sys.maxsize
        self._turn = 0
        """The index of the file to write next."""
        self._last: tuple[int, float] | None = None
        """The step and the time of the last copy."""
        self.found_at = 0
        self.found: State | None = None
        self.saved = False
        if recover and usable:
            self.found = self._find()
            if self.found is None:
                self.saved = self._save_together(store)
        # A state of an earlier attempt could be taken for one of this attempt at the same step.
        # So only the state from which this attempt continues is kept.
        stale = [self._files[self._turn]] if self.found else self._files
        for file in stale:
            os.truncate(file, 0)
        if usable and self.first == comm.rank:
            # No worker would empty the files of ranks that have left this host.
            for rank in _files.keys() - set(self._on_host):
                for file in _files[rank]:
                    os.truncate(file, 0)

    def save(self, step: int, state: State, begun: float) -> str:
        """Write the state of `step`, and decide when the next one is due; collective.

        Args:
            begun: when this worker began to collect the state, by `time.perf_counter`.

        Returns:
            Why this was the last one; empty if more will follow.
        """
        if self.first != self._comm.rank:
            # The first worker of this host writes the parts that are equal on all workers.
            state = State(None, None, state.own_part)
        new = self._files[self._turn]
        old = self._files[1 - self._turn]
        problem = self._lack_of_memory(state)
        if not problem:
            backups = {}
            if self._keeper is not None:
                backups = self._exchange_own(state.own_part)
            try:
                save_state(_path(new), [step, *state, backups])
            except OSError as error:
                problem = str(error)
        spent = time.perf_counter() - begun
        per_step = 0.0
        if self._last is not None:
            last_step, ended = self._last
            per_step = (begun - ended) / (step - last_step)
        every = self._comm.allgather_object([problem, spent, per_step], "copying the state")
        problems, spent_by_all, per_step_by_all = zip(*every, strict=True)
        problem = next(filter(None, problems), "")
        if problem:
            self.due = sys.maxsize
        elif self._last is None:
            self.due = step + _FIRST_STEPS
        else:
            # The next copy is due when this one has become the share `_SHARE` of the time.
            seconds_between = max(spent_by_all) / _SHARE
            step_seconds = max(*per_step_by_all, 1e-6)
            self.due = step + math.ceil(seconds_between / step_seconds)
        self._turn = 1 - self._turn
        self._last = step, time.perf_counter()
        if problem:
            # No more copies will follow, so both files give their memory back.
            for file in self._files:
                os.truncate(file, 0)
        else:
            # Only now is the new one complete on all workers.
            os.truncate(old, 0)
        return problem

    def _lack_of_memory(self, state: State) -> str:
        """Return which host has too little memory for its copy; empty if none has. Collective."""
        what = "copying the state"
        # This is measured before any worker writes. The old states stay until the new ones are
        # complete, so both must fit.
        own = [
            free_memory_bytes(),
            _bytes_of(state) + _gathered_bytes(state),
            _bytes_of(state.own_part),
        ]
        free, writing, own_parts = zip(*self._comm.allgather_object(own, what), strict=True)
        needed = Counter[str]()
        for rank, peer in enumerate(self._comm.peers):
            needed[peer.host] += writing[rank]
        for rank, keeper in self._keepers.items():
            # The keeper receives it, and then writes it.
            needed[self._comm.peers[keeper].host] += 2 * own_parts[rank]
        for peer, left in zip(self._comm.peers, free, strict=True):
            if needed[peer.host] > left:
                return (
                    f"a snapshot needs {needed[peer.host] / 1e6:,.0f} MB on host "
                    f"{peer.host}, but only {left / 1e6:,.0f} MB are free"
                )
        return ""

    def _exchange_own(self, own: Any) -> dict[int, torch.Tensor]:
        """Send this worker's own state to its keeper, and return those that it keeps for others."""
        assert self._keeper is not None
        what = "copying the state to another host"
        file = io.BytesIO()
        write_state(file, own)
        content = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)

        def parts(vector: torch.Tensor) -> Sequence[torch.Tensor]:
            return torch.split(vector, _MESSAGE_BYTES)

        sizes = self._comm.allgather_object(len(content), what)
        backups = {
            rank: torch.empty(sizes[rank], dtype=torch.uint8, device="cpu") for rank in self._kept
        }
        requests = [
            self._comm.receive(part, rank, _TAG)
            for rank, backup in backups.items()
            for part in parts(backup)
        ]
        requests += [self._comm.send(part, self._keeper, _TAG) for part in parts(content)]
        self._comm.wait(requests, what)
        return backups

    def _find(self) -> State | None:
        """Return the newest state that is complete on all workers, and keep its file."""
        own = _copies(self._comm.rank)
        first = own if self.first == self._comm.rank else _copies(self.first)
        # A step is usable if this host has both parts of it, from as many workers as there are now.
        here = []
        for step in sorted(own.keys() & first.keys()):
            common = first[step][1].state.common
            if common and common["workers"] == self._comm.size:
                here.append(step)
        every = self._comm.allgather_object(here, "looking for a state in memory")
        complete = set(every[0]).intersection(*every[1:])
        if not complete:
            return None
        step = max(complete)
        self.found_at = step
        turn, copy = own[step]
        # The next copy must not overwrite the only complete one.
        self._turn = 1 - turn
        return first[step][1].state._replace(own_part=copy.state.own_part)

    def _save_together(self, store: CheckpointStore) -> bool:
        """Write a checkpoint of the newest state of which the hosts together hold all parts.

        Returns whether there was one, newer than the checkpoints in the run's folder.
        """
        held: dict[int, dict[str, Any]] = {}
        """The content of the checkpoint files that this worker can write, by step and file name."""
        places: dict[int, list[Any]] = {}
        """The number of workers, and the folder and number of the checkpoint, by step."""
        if self.first == self._comm.rank:
            held, places = _held_on_host()
        mine = [[step, sorted(files), places.get(step)] for step, files in held.items()]
        holders: dict[int, dict[str, int]] = {}
        """The worker that writes each file, by step and file name."""
        every = self._comm.allgather_object(mine, "looking for a state on other hosts")
        for rank, theirs in enumerate(every):
            for step, names, place in theirs:
                holders.setdefault(step, {}).update(dict.fromkeys(names, rank))
                if place:
                    places[step] = place
        for newest in sorted(places, reverse=True):
            workers, folder, number = places[newest]
            needed = {WEIGHTS, COMMON, *map(worker_file, range(workers))}
            if holders[newest].keys() >= needed:
                break
        else:
            return False
        if folder:
            store = CheckpointStore(Path(folder), self._comm, keep_last=store.keep_last)
            Path(folder).mkdir(parents=True, exist_ok=True)
        saved = store.all_names()
        if store.path(number).name <= max(saved, default=""):
            return False
        files = {
            name: state
            for name, state in held.get(newest, {}).items()
            if holders[newest][name] == self._comm.rank and name in needed
        }
        problem = store.save_files(number, files, workers=workers)
        if problem and self._comm.rank == 0:
            session_logger.warning(
                "the in-memory training state was lost, because the remaining hosts could not "
                f"save it to {store.folder} ({problem}). Make sure that this directory is "
                "writable and has enough free space on all hosts."
            )
        return not problem


def _held_on_host() -> tuple[dict[int, dict[str, Any]], dict[int, list[Any]]]:
    """Return the checkpoint files that this host's copies hold and where they belong, by step."""
    held: dict[int, dict[str, Any]] = {}
    places: dict[int, list[Any]] = {}
    for rank in _files:
        for step, (_, copy) in _copies(rank).items():
            files = held.setdefault(step, {})
            files[worker_file(rank)] = copy.state.own_part
            for other, backup in copy.backups.items():
                files[worker_file(other)] = backup.numpy().tobytes()
            if common := copy.state.common:
                # The copy of a script names the checkpoint that it would be.
                folder, number = common.get("checkpoint", ["", step])
                places[step] = [common["workers"], folder, number]
                files |= {WEIGHTS: copy.state.weights, COMMON: common}
    return held, places


def _bytes_of(state: Any) -> int:
    return sum(getattr(leaf, "nbytes", 0) for leaf in tree_leaves(state))


def _gathered_bytes(state: Any) -> int:
    """Return the size of the tensors that are copied to dense host memory before any is written."""
    tensors = [leaf for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor)]
    return sum(one.nbytes for one in tensors if not (one.is_cpu and one.is_contiguous()))


def _keepers(hosts: Sequence[str]) -> dict[int, int]:
    """Return the worker on the next host that keeps each worker's own state; {} on one host."""
    names = list(dict.fromkeys(hosts))
    if len(names) == 1:
        return {}
    by_host = {name: [rank for rank, host in enumerate(hosts) if host == name] for name in names}
    keepers = {}
    for name, following in zip(names, [*names[1:], names[0]], strict=True):
        candidates = by_host[following]
        for index, rank in enumerate(by_host[name]):
            # If the next host has fewer workers, some of them keep several backups.
            keepers[rank] = candidates[index % len(candidates)]
    return keepers


def _path(file: int) -> Path:
    """Return the path that opens a file again by its descriptor."""
    return Path(f"/proc/self/fd/{file}")


def _copies(rank: int) -> dict[int, tuple[int, _Copy]]:
    """Return the undamaged copies of a worker by step, each with the index of its file."""
    found = {}
    # A worker does not inherit files that were created after it was forked.
    for turn, file in enumerate(_files.get(rank, ())):
        # The file may be empty or damaged, or the worker may have died while it wrote.
        with suppress(CheckpointError):
            step, *state, backups = load_state(_path(file))
            found[int(step)] = turn, _Copy(State(*state), backups)
    return found
