"""Find the checkpoints that the Hugging Face Trainer did not finish writing.

Rank 0 writes the weights and the optimizer state, then `trainer_state.json`, and then deletes older
checkpoints. Meanwhile, each worker writes its RNG state without any synchronization.
"""

from __future__ import annotations

import json
import re
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path


def half_written(begun: Collection[Path], workers: int, since: float) -> Iterator[Path]:
    """Yield the incomplete checkpoints and truncated RNG state files that would break resuming.

    Args:
        begun: the checkpoints that the Trainer began to write since the workers started.
        workers: the expected number of RNG state files, or 0 if some may be on other hosts.
        since: the time at which the workers started.
    """
    for folder in sorted(
        checkpoint for checkpoint in begun if checkpoint.is_dir() and _step(checkpoint) is not None
    ):
        is_worse = not _has_random_states(folder, workers) and _can_be_spared(folder, workers)
        if is_worse or not _has_state(folder) or _has_old_state(folder, since):
            yield folder
        else:
            # The Trainer tolerates a missing RNG state file, but fails on a truncated one.
            yield from (file for file in _random_states(folder) if not zipfile.is_zipfile(file))


def _step(folder: Path) -> int | None:
    match = re.fullmatch(r"checkpoint-(\d+)", folder.name)
    return int(match[1]) if match else None


def _has_state(folder: Path) -> bool:
    try:
        json.loads((folder / "trainer_state.json").read_bytes())
    except OSError, ValueError:
        return False
    return True


def _has_old_state(folder: Path, since: float) -> bool:
    """Return whether the Trainer was overwriting an earlier checkpoint of the same step."""
    state = (folder / "trainer_state.json").stat()
    weights = [*folder.glob("*.safetensors"), *folder.glob("*.bin"), *folder.glob("optimizer.pt")]
    # Neither sign is reliable alone: callbacks add weights later, and a file server's clock may
    # differ from ours.
    return state.st_ctime < since and any(
        file.lstat().st_mtime_ns > state.st_mtime_ns for file in weights
    )


def _random_states(folder: Path) -> list[Path]:
    return sorted(folder.glob("rng_state*.pth"))


def _has_random_states(folder: Path, workers: int) -> bool:
    states = _random_states(folder)
    # With `save_only_model`, the Trainer writes no RNG state files.
    return not states or len(list(filter(zipfile.is_zipfile, states))) >= workers


def _can_be_spared(folder: Path, workers: int) -> bool:
    """Return whether `folder` is the newest checkpoint and the previous checkpoint is complete."""
    steps = {
        step: sibling for sibling in folder.parent.iterdir() if (step := _step(sibling)) is not None
    }
    *older, newest = (steps[step] for step in sorted(steps))
    if newest != folder or not older:
        return False
    return _has_state(older[-1]) and _has_random_states(older[-1], workers)
