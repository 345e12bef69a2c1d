"""Work out which Trainer, Lightning or DeepSpeed settings give a desired global batch size.

We only suggest these settings. Changing them could silently alter a script that computes its own
schedule.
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
    """A framework's per-worker batch size and gradient accumulation settings."""

    names: tuple[str, str]
    """The framework's names for the `batch` and `accumulation` settings."""
    batch: int
    """The per-worker batch size, or 0 if it is unknown."""
    accumulation: int

    def settings_for(self, numerator: int, denominator: int) -> str:
        """Suggest settings that scale the global batch size by a fraction; return "" if none do.

        The per-worker batch size is never increased, because it may not fit in memory.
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


def recipe_of_trainer(arguments: Any) -> Recipe:
    """Return the batch size and gradient accumulation settings of `TrainingArguments`."""
    sizes = arguments.per_device_train_batch_size, arguments.gradient_accumulation_steps
    return Recipe(_OF_TRAINER, *sizes)


def splits_batches(arguments: Any) -> bool:
    """Return whether the Trainer splits each batch across its workers (`split_batches`)."""
    # Before transformers 4.38, the arguments have that setting themselves.
    return bool(
        getattr(getattr(arguments, "accelerator_config", arguments), "split_batches", False)
    )


def recipe_of_caller() -> Recipe | None:
    """Return the batch settings of the framework found on the call stack, or None.

    The result is also None if the global batch size does not depend on the number of workers.
    """
    found = None
    for frame, _ in walk_stack(inspect.currentframe()):
        # Reading a frame's locals keeps their values alive, so we skip the script's frames.
        module, function = str(frame.f_globals.get("__name__")), frame.f_code.co_name
        if (module, function) == ("transformers.trainer", "train"):
            arguments = frame.f_locals["self"].args
            return None if splits_batches(arguments) else recipe_of_trainer(arguments)
        if function == "fit" and module.removesuffix(".trainer.trainer") in PACKAGES:
            return _of_lightning(frame.f_locals["self"])
        # A framework that wraps DeepSpeed writes its config, so the framework's names take
        # priority.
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
