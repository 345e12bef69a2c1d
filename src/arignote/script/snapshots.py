"""Schedule the in-memory snapshots of `arignote.snapshot`, and keep them across restarts.

A script's initial workers start normally. At their first snapshot, they create the memory files of
`engine.memory` and pass them to the host's fork server, a process that outlives them. After a
failure, that server forks the replacement workers, which inherit the files.
"""

from __future__ import annotations

import atexit
import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from arignote.base import control, env_vars
from arignote.base.channel import send
from arignote.base.env_vars import RUN_VARIABLE
from arignote.base.errors import UserError
from arignote.base.fork_server import FILES_VARIABLE, connect
from arignote.base.log import logger
from arignote.engine import memory
from arignote.engine.checkpoints import CheckpointStore
from arignote.engine.memory import MemoryStore, State
from arignote.script.data import ShardedLoader
from arignote.script.process import is_main
from arignote.session.process import Process

_READ_AT_IMPORT = re.compile(
    "(OMP|GOMP|MKL|OPENBLAS|ATEN|ONEDNN|DNNL|NPY|NUMBA|PYTORCH)_|TORCH(?!INDUCTOR_CACHE_DIR)"
)
"""Libraries read these variables when they are imported, which the fork server has done already."""
_PATIENCE = 200
"""The number of consecutive mid-step calls after which we warn that no snapshot is taken."""
_warned: set[str] = set()


def warn_once(text: str) -> None:
    """Log a warning on worker 0, unless it has been logged before."""
    if text not in _warned and is_main():
        _warned.add(text)
        logger.warning(text)


class Copies:
    """Manages a script's in-memory snapshots of the training state.

    `run` identifies the fork server, the process that keeps the snapshots if a worker dies.
    """

    def __init__(self, here: Process, run: str) -> None:
        self._here = here
        self._run = run
        # The fork server has passed on the files of earlier workers. Programs that the script
        # starts must inherit neither the variable nor the files.
        for rank, files in json.loads(os.environ.pop(FILES_VARIABLE, "{}")).items():
            for file in memory.reserve(run, int(rank), files):
                os.set_inheritable(file, False)
        self._memory: MemoryStore | None = None
        self._new_files: Sequence[int] = ()
        self._calls = 0
        self._incomplete = 0
        """The number of consecutive calls that were made in the middle of a step."""
        self._folders: list[str] = []
        self._reused: set[str] = set()

    def _open(self, store: CheckpointStore) -> MemoryStore:
        """Open the snapshot store and find any pre-restart snapshot. All ranks must call this."""
        if self._memory is None:
            self._new_files = memory.reserve(self._run, int(env_vars.own_rank()))
            recover = env_vars.RESTARTED_VARIABLE in os.environ
            self._memory = MemoryStore(store, replaceable=True, recover=recover)
            # Snapshots from before and after a restart must never have the same number.
            self._calls += self._memory.found_at
            self._memory.due = 0
        return self._memory

    def found_for(self, store: CheckpointStore) -> State | None:
        """Return the pre-restart snapshot for this directory, if any. All ranks must call this."""
        if env_vars.RESTARTED_VARIABLE not in os.environ:
            return None
        found = self._open(store).found
        folder = str(store.folder.parent.resolve())
        if found is None or found.common["checkpoint"][0] != folder:
            return None
        return found

    def begins_anew(self, folder: str) -> None:
        """Mark `folder` as reused if an earlier training loop already took snapshots for it."""
        if folder in self._folders:
            self._reused.add(folder)

    def is_due(self, folder: str) -> bool:
        """Count a call and return whether a snapshot is due. All workers get the same answer."""
        if folder in self._reused:
            warn_once(
                f"arignote.snapshot has stopped taking snapshots because {folder} is used by more "
                "than one training loop, and a restart would load this loop's state into the first "
                "loop. Use a separate directory for each training loop."
            )
            return False
        if self._folders[-1:] != [folder]:
            if folder in self._folders:
                raise UserError(
                    "arignote.snapshot keeps only one snapshot, but it is being called alternately "
                    f"for {folder} and {self._folders[-1]}. Pass all objects in a single call."
                )
            self._folders.append(folder)
        is_asynchronous = any(one.rule.options.asynchronous for one in self._here.sessions)
        if self._here.loops.is_open and is_asynchronous:
            warn_once(
                "arignote.snapshot cannot take a snapshot in the middle of an epoch with an "
                "asynchronous rule, because the workers are at different steps. Call it after each "
                "epoch instead."
            )
            return False
        self._calls += 1
        return self._memory is None or self._calls >= self._memory.due

    def is_complete(self, things: Mapping[str, Any]) -> bool:
        """Return whether all workers are between steps and at a resumable position in the data.

        All ranks must call this.
        """
        here = self._here
        loaders = [thing for thing in things.values() if isinstance(thing, ShardedLoader)]
        problem = ""
        try:
            for loader in loaders:
                loader.state_dict()
        except UserError:
            problem = (
                "the current position in a streaming dataset is unknown, so snapshots are taken "
                "only between epochs"
            )
        # Without an optimizer, we cannot see where a step ends.
        sees_steps = any(one.optimizers for one in here.sessions)
        is_in_step = sees_steps and (here.loops.is_in_step or here.loops.has_unused_batch)
        steps = [one.steps for one in here.sessions if not one.rule.options.asynchronous]
        own = [problem, is_in_step, steps]
        problems, in_step, all_steps = zip(
            *here.groups.workers.allgather_object(own, "arignote.snapshot"), strict=True
        )
        is_complete = not any(in_step) and all(theirs == steps for theirs in all_steps)
        if is_complete:
            self._incomplete = 0
        else:
            self._incomplete += 1
        notes = list(problems)
        if here.loops.is_open:
            notes += [loader.reason_not_exact() for loader in loaders]
        if self._incomplete == _PATIENCE:
            notes.append(
                "no snapshot was taken because the call is in the middle of a training step. Move "
                "the call to the end of the step."
            )
        if here.loops.is_open and not loaders:
            notes.append(
                "no sharded loader was passed, so a restart would repeat the batches of this "
                "epoch. Pass the loader returned by replica.shard to arignote.snapshot as well."
            )
        if here.loops.reads_ahead:
            notes.append(
                "the training loop appears to prefetch batches, and a restart would skip the "
                "prefetched batches"
            )
        for note in filter(None, notes):
            warn_once(f"arignote.snapshot: {note}")
        return is_complete and not any(problems)

    def write(self, store: CheckpointStore, state: State, begun: float) -> None:
        """Write `state` to memory as a snapshot. All ranks must call this.

        `begun` is the time at which this worker started collecting the state.
        """
        copies = self._open(store)
        if self.found_for(store) is not None:
            # From now on, `load` must not return the snapshot from before the restart.
            copies.found = None
        if self._new_files:
            self._hand_over()
        problem = copies.save(self._calls, state, begun)
        if problem:
            warn_once(
                f"arignote.snapshot has stopped taking snapshots ({problem}). If a worker fails, "
                "the script will resume from its latest checkpoint."
            )

    def _hand_over(self) -> None:
        """Pass this worker's snapshot files to the fork server, so that they survive a crash."""
        files = self._new_files
        self._new_files = ()
        message = {"run": self._run, "rank": int(env_vars.own_rank()), "warm": _can_start_warm()}
        channel = connect(self._run)
        if channel is None:
            return
        with suppress(OSError):
            send(channel, message, files)
            control.mark(control.COPIED)

        def say_goodbye() -> None:
            # Without this message, a remote host's fork server would wait for a restart.
            with channel, suppress(OSError):
                send(channel, {})

        atexit.register(say_goodbye)


def _can_start_warm() -> bool:
    """Return whether the environment variables that libraries read at import are unchanged."""
    # This file has the environment with which the process started, whatever was set since.
    entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    first = {entry for entry in entries if _READ_AT_IMPORT.match(entry)}
    now = {f"{name}={value}" for name, value in os.environ.items() if _READ_AT_IMPORT.match(name)}
    return first == now


@cache
def copies_of(here: Process) -> Copies | None:
    """Return this script's snapshot manager, or None if restarts are not enabled."""
    run = os.environ.get(RUN_VARIABLE)
    if not run:
        return None
    return Copies(here, run)
