"""Find what the Hugging Face Trainer has left half written.

Worker 0 writes the weights and the optimizer, then `trainer_state.json`, and then deletes older
checkpoints. Meanwhile, each worker writes its random state, for which nobody waits.
"""

from __future__ import annotations

import json
import re
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path


def half_written(begun: Collection[Path], workers: int, since: float) -> Iterator[Path]:
    """Yield what must go, so that `get_last_checkpoint` finds a checkpoint that loads.

    Args:
        begun: the checkpoints that the Trainer has begun to write since the workers' start.
        workers: how many random states a whole one has here; 0 if some may be on other disks.
        since: the time of that start.
    """
    for folder in sorted(
        checkpoint for checkpoint in begun if checkpoint.is_dir() and _step(checkpoint) is not None
    ):
        is_worse = not _has_random_states(folder, workers) and _can_be_spared(folder, workers)
        if is_worse or not _has_state(folder) or _has_old_state(folder, since):
            yield folder
        else:
            # The Trainer can do without a random state, but not load a part of one.
            yield from (file for file in _random_states(folder) if not zipfile.is_zipfile(file))


def _step(folder: Path) -> int | None:
    match = re.fullmatch(r"checkpoint-(\d+)", folder.name)
    return int(match[1]) if match else None


def _has_state(folder: Path) -> bool:
    try:
        json.loads((folder / "trainer_state.json").read_bytes())
    except (OSError, ValueError):
        return False
    return True


def _has_old_state(folder: Path, since: float) -> bool:
    """Return whether the Trainer was overwriting an earlier checkpoint of the same step."""
    state = (folder / "trainer_state.json").stat()
    weights = [*folder.glob("*.safetensors"), *folder.glob("*.bin"), *folder.glob("optimizer.pt")]
    # Either sign alone may deceive: callbacks add weights later, and a file server has its clock.
    return state.st_ctime < since and any(
        file.lstat().st_mtime_ns > state.st_mtime_ns for file in weights
    )


def _random_states(folder: Path) -> list[Path]:
    return sorted(folder.glob("rng_state*.pth"))


def _has_random_states(folder: Path, workers: int) -> bool:
    states = _random_states(folder)
    # With `save_only_model`, there are none.
    return not states or len(list(filter(zipfile.is_zipfile, states))) >= workers


def _can_be_spared(folder: Path, workers: int) -> bool:
    """Return whether it is the newest checkpoint, and the one before it is whole."""
    steps = {
        step: sibling for sibling in folder.parent.iterdir() if (step := _step(sibling)) is not None
    }
    *older, newest = (steps[step] for step in sorted(steps))
    if newest != folder or not older:
        return False
    return _has_state(older[-1]) and _has_random_states(older[-1], workers)
