"""Keep in-memory snapshots of the training state, so that a worker crash loses little progress.

Each host's fork server holds two in-memory files per worker, which the workers inherit. A worker
alternates between its two files, and truncates the older one once the newer snapshot is complete on
all workers. One snapshot is therefore always complete, no matter which worker dies.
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
"""The fraction of training time spent writing snapshots. With indirect costs it is about 1%."""
_FIRST_STEPS = 10
"""The number of steps between the first two snapshots, while the step time is still unknown."""
_TAG = 4
_MESSAGE_BYTES = 1 << 30
_files: dict[int, Sequence[int]] = {}
"""The descriptors of each worker's two files, by rank, as inherited from the fork server."""
_run = ""
"""The directory of the run to which these files belong."""


def reserve(run: str, rank: int, files: Sequence[int] = ()) -> Sequence[int]:
    """Create a worker's two in-memory snapshot files if needed, or adopt the given `files`.

    Files of any other run are closed. Return the new descriptors, or () if there are none.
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
    """Return the descriptors of the snapshot files that this process holds, keyed by rank."""
    return _files


class State(NamedTuple):
    """The training state, split like a checkpoint into weights, shared and per-worker state."""

    weights: Any
    common: Any
    """The remaining state that is identical on all workers."""
    own_part: Any
    """The per-worker state."""


class _Copy(NamedTuple):
    """The contents of one in-memory snapshot file, apart from the step number."""

    state: State
    """Holds only the per-worker state, unless this is the first worker on its host."""
    backups: dict[int, torch.Tensor]
    """The serialized per-worker states of workers on another host, by rank."""


class MemoryStore:
    """Saves and restores in-memory snapshots of the training state across all workers.

    The first worker of each host writes the shared state. Each per-worker state is also backed up
    by a worker on the next host, called its keeper, so that it survives the loss of a host.

    Args:
        store: where to save a checkpoint from the remaining snapshots if a host is lost.
        replaceable: whether these workers can be restarted. If not, nothing is written.
        recover: whether to resume from a snapshot left by earlier workers. If not, it is discarded.

    Attributes:
        first: the first worker of this host.
        due: the step after which to write the next state, or sys.maxsize for never.
        found: the newest state that is complete on all workers; None if there is none.
        found_at: the step of `found`.
        saved: whether a checkpoint was assembled from the hosts' snapshots instead.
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
        """The step and the time of the last snapshot."""
        self.found_at = 0
        self.found: State | None = None
        self.saved = False
        if recover and usable:
            self.found = self._find()
            if self.found is None:
                self.saved = self._save_together(store)
        # A snapshot from an earlier attempt could be mistaken for one from this attempt at the same
        # step, so keep only the snapshot that this attempt resumes from.
        stale = [self._files[self._turn]] if self.found else self._files
        for file in stale:
            os.truncate(file, 0)
        if usable and self.first == comm.rank:
            # No worker would empty the files of ranks that have left this host.
            for rank in _files.keys() - set(self._on_host):
                for file in _files[rank]:
                    os.truncate(file, 0)

    def save(self, step: int, state: State, begun: float) -> str:
        """Save a snapshot of `step`, and schedule the next one. All ranks must call this.

        Args:
            begun: when this worker began to collect the state, by `time.perf_counter`.

        Returns:
            The reason why snapshots are now disabled, or an empty string on success.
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
            # Space the snapshots so that they take the fraction `_SHARE` of the run time.
            seconds_between = max(spent_by_all) / _SHARE
            step_seconds = max(*per_step_by_all, 1e-6)
            self.due = step + math.ceil(seconds_between / step_seconds)
        self._turn = 1 - self._turn
        self._last = step, time.perf_counter()
        if problem:
            # Snapshots are now disabled, so free the memory of both files.
            for file in self._files:
                os.truncate(file, 0)
        else:
            # The all-gather confirmed that all workers have the new snapshot, so drop the old one.
            os.truncate(old, 0)
        return problem

    def _lack_of_memory(self, state: State) -> str:
        """Return an error message if a host has too little memory for a snapshot, or else "".

        All ranks must call this.
        """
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
            # The keeper holds each backup twice: in the receive buffer and in its file.
            needed[self._comm.peers[keeper].host] += 2 * own_parts[rank]
        for peer, left in zip(self._comm.peers, free, strict=True):
            if needed[peer.host] > left:
                return (
                    f"a snapshot needs {needed[peer.host] / 1e6:,.0f} MB on host "
                    f"{peer.host}, but only {left / 1e6:,.0f} MB are free"
                )
        return ""

    def _exchange_own(self, own: Any) -> dict[int, torch.Tensor]:
        """Send this worker's state to another host as a backup, and return the backups received."""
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
        """Return the newest snapshot that is complete on all workers, or None if there is none."""
        own = _copies(self._comm.rank)
        first = own if self.first == self._comm.rank else _copies(self.first)
        # A snapshot is usable if its shared and per-worker state exist and the world size matches.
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
        # The next snapshot must not overwrite the only complete one.
        self._turn = 1 - turn
        return first[step][1].state._replace(own_part=copy.state.own_part)

    def _save_together(self, store: CheckpointStore) -> bool:
        """Assemble the newest complete snapshot from all hosts, and save it as a checkpoint.

        Return whether it was saved. A snapshot is skipped unless it is newer than all checkpoints.
        """
        held: dict[int, dict[str, Any]] = {}
        """The content of the checkpoint files that this worker can write, by step and file name."""
        places: dict[int, list[Any]] = {}
        """The number of workers, and the checkpoint's directory and number, by step."""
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
    """Return the contents of this host's snapshots as checkpoint files, and where to save them.

    Both results are keyed by step. A destination is (worker count, directory, checkpoint number).
    """
    held: dict[int, dict[str, Any]] = {}
    places: dict[int, list[Any]] = {}
    for rank in _files:
        for step, (_, copy) in _copies(rank).items():
            files = held.setdefault(step, {})
            files[worker_file(rank)] = copy.state.own_part
            for other, backup in copy.backups.items():
                files[worker_file(other)] = backup.numpy().tobytes()
            if common := copy.state.common:
                # A script's snapshot records the checkpoint directory and number to save it as.
                folder, number = common.get("checkpoint", ["", step])
                places[step] = [common["workers"], folder, number]
                files |= {WEIGHTS: copy.state.weights, COMMON: common}
    return held, places


def _bytes_of(state: Any) -> int:
    return sum(getattr(leaf, "nbytes", 0) for leaf in tree_leaves(state))


def _gathered_bytes(state: Any) -> int:
    """Return the total size of the tensors that need a contiguous CPU copy before being saved."""
    tensors = [leaf for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor)]
    return sum(one.nbytes for one in tensors if not (one.is_cpu and one.is_contiguous()))


def _keepers(hosts: Sequence[str]) -> dict[int, int]:
    """Map each rank to the rank on the next host that backs up its state (empty for one host)."""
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
    """Return a /proc path that can be used to reopen a file descriptor."""
    return Path(f"/proc/self/fd/{file}")


def _copies(rank: int) -> dict[int, tuple[int, _Copy]]:
    """Return a worker's valid snapshots, keyed by step, each with the index of its file."""
    found = {}
    # A worker does not inherit files that were created after it was forked.
    for turn, file in enumerate(_files.get(rank, ())):
        # The file may be empty or damaged, or the worker may have died while it wrote.
        with suppress(CheckpointError):
            step, *state, backups = load_state(_path(file))
            found[int(step)] = turn, _Copy(State(*state), backups)
    return found
