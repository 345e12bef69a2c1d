"""Warn if the Hugging Face Trainer resumes from a checkpoint with a different global batch size.

The checkpoint only records the step count. The Trainer would therefore resume at the wrong position
in the data, or even past the end, and then return as if it had trained.
"""

from __future__ import annotations

import pickletools
import zipfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from arignote.base import wording
from arignote.comm.waiting import say
from arignote.drop_in.frameworks import global_batch

_ARGUMENTS_FILE = "training_args.bin"
_SIZES = "per_device_train_batch_size", "gradient_accumulation_steps", "_n_gpu"
_BOOLEANS = {"NEWTRUE": 1, "NEWFALSE": 0}


def check(arguments: Any, checkpoint: Any) -> None:
    """Warn if `checkpoint` was saved with a different global batch size than `arguments` give."""
    if not checkpoint or arguments.process_index or arguments.auto_find_batch_size:
        return
    if checkpoint is True:
        from transformers.trainer_utils import get_last_checkpoint

        # Without the directory or a checkpoint in it, the Trainer raises its own error.
        folder = arguments.output_dir
        checkpoint = Path(folder).is_dir() and get_last_checkpoint(folder)
    saved = saved_batch(Path(checkpoint)) if checkpoint else 0
    recipe = global_batch.recipe_of_trainer(arguments)
    own = recipe.batch, recipe.accumulation, arguments.n_gpu, arguments.world_size
    now = _product(*own, splits=global_batch.splits_batches(arguments))
    if saved and saved != now:
        settings = recipe.settings_for(saved, now)
        say(wording.resumes_with_other_batch(Path(checkpoint).name, saved, now, settings))


def saved_batch(checkpoint: Path) -> int:
    """Return the global batch size that a checkpoint was saved with, or 0 if it is unknown."""
    with suppress(OSError, ValueError, LookupError, StopIteration, zipfile.BadZipFile):
        with zipfile.ZipFile(checkpoint / _ARGUMENTS_FILE) as archive:
            name = next(name for name in archive.namelist() if name.endswith("/data.pkl"))
            integer = partial(_integer, _values_in(archive.read(name)))
        # A subclass of the arguments may have a `num_processes` of its own.
        sizes = *map(integer, _SIZES), integer("distributed_state", "num_processes")
        return _product(*sizes, splits=integer("accelerator_config", "split_batches"))
    return 0


def _product(batch: int, accumulation: int, gpus: int, workers: int, *, splits: object) -> int:
    # A single process uses several GPUs through DataParallel.
    return batch * accumulation * max(gpus, 1) * (1 if splits else workers)


def _integer(values: list[object], *path: str) -> int:
    """Return the integer that follows the keys in `path`, searching `values` in order."""
    place = 0
    for name in path:
        place = values.index(name, place) + 1
    if not isinstance(value := values[place], int):
        raise ValueError(f"{path} is not an integer")
    return value


def _values_in(pickled: bytes) -> list[object]:
    """Return the argument of each opcode in a pickle. Unlike unpickling, this executes no code."""
    values: list[object] = [None]
    memo = {}
    for instruction, argument, _ in pickletools.genops(pickled):
        if instruction.name.endswith("PUT"):
            memo[argument] = values[-1]
        elif instruction.name.endswith("GET"):
            values.append(memo[argument])
        else:
            values.append(_BOOLEANS.get(instruction.name, argument))
    return values
