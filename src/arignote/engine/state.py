"""Find the newest training state to resume from: an in-memory snapshot or a checkpoint on disk."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from arignote.base.errors import CheckpointError
from arignote.base.seeds import load_random_state, seed_worker
from arignote.engine.checkpoints import COMMON, WEIGHTS, CheckpointStore
from arignote.engine.memory import State

MEMORY = "memory"
"""The value of `Saved.name` for an in-memory snapshot."""


@dataclass
class Saved:
    """One worker's view of a checkpoint or snapshot, which may be from a different world size."""

    name: str
    read_weights: Callable[[], Any]
    common: Any
    states: list[Any]
    """The per-worker state of this rank, or of all saved ranks if the world size has changed."""
    rank: int
    same_workers: bool

    @property
    def own_part(self) -> Any:
        """The per-worker state from which this worker resumes."""
        # If there are more workers than before, the new ones reuse the parts of the old ones.
        return self.states[self.rank % len(self.states)]

    def restore_random(self, new_seed: int) -> None:
        """Restore the RNG states, or reseed them if the number of workers has changed."""
        if self.same_workers:
            load_random_state(self.own_part["random"])
        else:
            seed_worker(new_seed, self.rank)


def newest_state(
    store: CheckpointStore, copy: State | None, copied_after: int, warn: Callable[[str], None]
) -> Saved | None:
    """Return the newest valid training state, or None if nothing was saved.

    All ranks must call this.

    Args:
        copy: the state in memory, which is newer than the checkpoint numbered `copied_after`.

    Raises:
        CheckpointError: all states are damaged; also see `CheckpointStore.newest_sound`.
    """
    # Use a checkpoint only if it is newer than the in-memory snapshot.
    after = -1 if copy is None else copied_after
    name, problems = store.newest_sound(after, warn)
    if name is None and copy is None and problems:
        raise CheckpointError(
            f"cannot resume, because {store.folder} has no valid checkpoint: {'; '.join(problems)}"
        )
    for problem in problems:
        warn(f"{problem}. Falling back to an older checkpoint.")
    if name is None:
        if copy is None:
            return None
        return in_memory(copy, store.comm.rank)
    common = store.load(name, COMMON)
    comm = store.comm
    before = int(common["workers"])
    weights = partial(store.load, name, WEIGHTS)
    states = store.load_own(name, before)
    return Saved(name, weights, common, states, comm.rank, same_workers=before == comm.size)


def in_memory(copy: State, rank: int) -> Saved:
    """Wrap an in-memory snapshot in a `Saved` object."""
    return Saved(
        MEMORY, lambda: copy.weights, copy.common, [copy.own_part], rank, same_workers=True
    )
