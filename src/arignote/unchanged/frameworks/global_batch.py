"""Find the settings of the Trainer, Lightning or DeepSpeed that give a certain global batch.

We only name them. To change them would silently change a program that computes its own schedule.
"""

from __future__ import annotations

import inspect
from traceback import walk_stack
from typing import Any, NamedTuple

from arignote.base.internals import deepspeed
from arignote.base.internals.lightning import PACKAGES

_OF_TRAINER = "per_device_train_batch_size", "gradient_accumulation_steps"
_OF_LIGHTNING = "the loader's batch_size", "accumulate_grad_batches"
_OF_DEEPSPEED = "train_micro_batch_size_per_gpu", "gradient_accumulation_steps"


class Recipe(NamedTuple):
    """How one worker's samples of a step come about."""

    names: tuple[str, str]
    """The framework's settings for `batch` and `accumulation`."""
    batch: int
    """0 if it is unknown."""
    accumulation: int

    def settings_for(self, numerator: int, denominator: int) -> str:
        """Return the settings that multiply a step's samples by a fraction, or an empty text.

        The batch never grows, because it may fill the memory.
        """
        accumulation, rest = divmod(self.accumulation * numerator, denominator)
        if not rest:
            return f"{self.names[1]}={accumulation}"
        samples, rest = divmod(self.batch * self.accumulation * numerator, denominator)
        if rest or not samples:
            return ""
        if not samples % self.accumulation and numerator < denominator:
            return f"{self.names[0]}={samples // self.accumulation}"
        batch = next(size for size in range(self.batch, 0, -1) if not samples % size)
        return f"{self.names[0]}={batch} and {self.names[1]}={samples // batch}"


def of_trainer(arguments: Any) -> Recipe:
    """Return the recipe in `TrainingArguments`."""
    sizes = arguments.per_device_train_batch_size, arguments.gradient_accumulation_steps
    return Recipe(_OF_TRAINER, *sizes)


def splits_batches(arguments: Any) -> bool:
    """Return whether a Trainer's workers divide each batch, so that their number cannot matter."""
    # Before transformers 4.38, the arguments have that setting themselves.
    return bool(
        getattr(getattr(arguments, "accelerator_config", arguments), "split_batches", False)
    )


def of_caller() -> Recipe | None:
    """Return the recipe of the framework that makes this step, unless it splits batches."""
    found = None
    for frame, _ in walk_stack(inspect.currentframe()):
        # To read a frame's variables keeps their values alive, so we leave the script's alone.
        module, function = str(frame.f_globals.get("__name__")), frame.f_code.co_name
        if (module, function) == ("transformers.trainer", "train"):
            arguments = frame.f_locals["self"].args
            return None if splits_batches(arguments) else of_trainer(arguments)
        if function == "fit" and module.removesuffix(".trainer.trainer") in PACKAGES:
            return _of_lightning(frame.f_locals["self"])
        # A framework around the engine writes its configuration, so that one's names come first.
        if module.startswith("accelerate."):
            found = None
        elif module == deepspeed.ENGINE_MODULE and function in ("backward", "step"):
            found = _of_deepspeed(frame.f_locals["self"])
    return found


def _of_lightning(trainer: Any) -> Recipe:
    batch = getattr(getattr(trainer.train_dataloader, "batch_sampler", None), "batch_size", 0)
    known = batch if isinstance(batch, int) else 0
    return Recipe(_OF_LIGHTNING, known, trainer.accumulate_grad_batches)


def _of_deepspeed(engine: Any) -> Recipe | None:
    if deepspeed.derives_accumulation(engine):
        return None
    sizes = engine.train_micro_batch_size_per_gpu(), engine.gradient_accumulation_steps()
    return Recipe(_OF_DEEPSPEED, *sizes)
