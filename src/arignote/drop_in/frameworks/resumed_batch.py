"""Check whether the Hugging Face Trainer resumes with a different global batch size.

The checkpoint only records the step count. The Trainer would therefore resume at the wrong position
in the data, or even past the end, and then return as if it had trained. That is an error if
the Trainer counts epochs. With `max_steps`, it still makes all of its steps, so we only warn.
"""

from __future__ import annotations

import pickletools
import zipfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from arignote.base import wording
from arignote.base.internals import Holder
from arignote.comm.waiting import say
from arignote.drop_in.frameworks import global_batch
from arignote.drop_in.unsupported import stop

_ARGUMENTS_FILE = "training_args.bin"
_SIZES = "per_device_train_batch_size", "gradient_accumulation_steps", "_n_gpu"
_BOOLEANS = {"NEWTRUE": 1, "NEWFALSE": 0}


def check(trainer: Any, checkpoint: Any) -> Holder:
    """Compare the global batch sizes of `checkpoint` and `trainer`, which is about to resume.

    Remove the result after training, because it may hold a callback that stops the run.
    """
    arguments = trainer.args
    if not checkpoint or arguments.process_index or arguments.auto_find_batch_size:
        return Holder()
    if checkpoint is True:
        from transformers.trainer_utils import get_last_checkpoint

        # Without the directory or a checkpoint in it, the Trainer raises its own error.
        folder = arguments.output_dir
        checkpoint = Path(folder).is_dir() and get_last_checkpoint(folder)
    saved = saved_batch(Path(checkpoint)) if checkpoint else 0
    recipe = global_batch.recipe_of_trainer(arguments)
    own = recipe.batch, recipe.accumulation, arguments.n_gpu, arguments.world_size
    now = _product(*own, splits=global_batch.splits_batches(arguments))
    if not saved or saved == now:
        return Holder()
    settings = recipe.settings_for(saved, now)
    message = wording.resumes_with_other_batch(Path(checkpoint).name, saved, now, settings)
    if arguments.max_steps > 0:
        say(message)
        return Holder()
    callback = _position_check(message.replace("may skip", "would skip", 1))
    trainer.add_callback(callback)
    return Holder(partial(trainer.remove_callback, callback))


def _position_check(error: str) -> Any:
    """Return a callback that stops with `error` if the Trainer resumes at the wrong sample.

    The batch sizes alone do not show this. For example, the dataset may have grown with the batch
    size, or the checkpoint may be from the end of the last epoch.
    """
    from transformers import TrainerCallback

    class PositionCheck(TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            # The step and the epoch are the checkpoint's, but `max_steps` is already this run's.
            if state.max_steps <= 0 or state.epoch is None:
                return
            right_step = min(state.epoch / args.num_train_epochs, 1) * state.max_steps
            if round(abs(min(state.global_step, state.max_steps) - right_step), 6) >= 1:
                stop(error)

    return PositionCheck()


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
