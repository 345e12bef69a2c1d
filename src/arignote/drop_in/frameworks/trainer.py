"""Adapt the Hugging Face Trainer's loss normalization to local steps and uneven batch sizes."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable
from traceback import walk_stack
from typing import TYPE_CHECKING, Any

from arignote.base.internals.trainer import before_logging

if TYPE_CHECKING:
    from torch import Tensor, nn

_counting_alone: list[Any] = []
"""The `TrainingArguments` that `count_tokens_alone` has changed."""


def count_tokens_alone() -> None:
    """Make the calling Trainer normalize its loss by this worker's token count only.

    Counting the tokens of all workers would make the workers wait for each other in every step.
    """
    for trainer in _calling_trainers():
        if _counts_together(trainer):
            _counting_alone.append(trainer.args)
            trainer.args.average_tokens_across_devices = False


def _counts_together(trainer: Any) -> bool:
    # Older versions of Transformers have no such setting, and never count across workers.
    return bool(getattr(trainer.args, "average_tokens_across_devices", False))


def count_tokens_together(wrapped: nn.Module) -> None:
    """Restore `average_tokens_across_devices`, since a later Trainer may reuse the arguments.

    A running Trainer is left unchanged if one of its callbacks wraps a different module.
    """
    own = set(map(id, wrapped.parameters()))
    others = (
        trainer
        for trainer in _calling_trainers()
        if own.isdisjoint(map(id, trainer.model.parameters()))
    )
    running = {id(other.args) for other in others}
    for arguments in _counting_alone:
        arguments.average_tokens_across_devices = id(arguments) not in running
    _counting_alone[:] = [arguments for arguments in _counting_alone if id(arguments) in running]


def weigh_tokens(share_of: Callable[[Any], float]) -> None:
    """Prepare the calling Trainer for batch sizes that differ between the workers.

    Args:
        share_of: returns the size of a batch, divided by the mean size of all workers' batches.
    """
    for trainer in _calling_trainers():
        if not isinstance(trainer.training_step, _WeightedStep):
            trainer.training_step = _WeightedStep(trainer, share_of)


class _WeightedStep:
    """Wraps `Trainer.training_step` to weight the loss correctly with uneven batch sizes.

    Each gradient is multiplied by its *share* (its batch size relative to the mean), which is right
    for a mean over the batch. But a loss that is divided by the token count of all workers is
    already weighted. We cannot tell whether a model uses that count, so we multiply the count by
    the share too, which is correct in both cases.
    """

    def __init__(self, trainer: Any, share_of: Callable[[Any], float]) -> None:
        self._trainer = trainer
        self._original = trainer.training_step
        self._has_count = len(inspect.signature(self._original).parameters) > 2
        self._share_of = share_of
        self._log = _WeightedLog(trainer)

    def __call__(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        share = self._share_of(inputs)
        if num_items_in_batch is not None and _counts_together(self._trainer):
            num_items_in_batch = num_items_in_batch * share
        # Older versions of Transformers accept no token count.
        is_accepted = num_items_in_batch is not None or self._has_count
        count = [num_items_in_batch] if is_accepted else []
        loss = self._original(model, inputs, *count)
        self._log.add(loss, share)
        return loss


class _WeightedLog:
    """Corrects the Trainer's logged loss so that each worker is weighted by its batch size.

    The Trainer's running loss is corrected only just before it is logged, because `train_loss`
    takes the steps since the last log from this worker alone.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        before_logging(trainer, self._weigh)
        self._losses: Any = None
        self._of_step: Any = 0.0
        self._since_log: Any = 0.0
        """The correction to add to the Trainer's running loss at the next log."""

    def add(self, loss: Any, share: float) -> None:
        # The Trainer replaces a loss that is not finite.
        self._of_step += loss.detach().float().nan_to_num(0.0, 0.0, 0.0) * (share - 1)

    def _weigh(self, tr_loss: Any) -> None:
        if tr_loss is not self._losses:
            # Each call of `train` starts a new running loss.
            self._losses = tr_loss
            self._since_log = 0.0
        self._since_log += self._of_step
        self._of_step = 0.0
        if self._trainer.control.should_log:
            tr_loss += self._since_log
            self._since_log = 0.0


def is_fetching_for_training() -> bool:
    """Return whether a Trainer is fetching training batches, even if its model is in eval mode."""
    return any(frame.f_code.co_name == "get_batch_samples" for frame, _ in walk_stack(None))


def is_training(parameters: Iterable[Tensor]) -> bool:
    """Return whether a Trainer's `train` is running, and its model has these parameters.

    A script that calls `Trainer.training_step` from its own loop does not count, and neither does a
    separate model that a callback trains.
    """
    own = set(map(id, parameters))
    models = (trainer.model for trainer in _calling_trainers("train"))
    return any(not own.isdisjoint(map(id, model.parameters())) for model in models)


def _calling_trainers(method: str = "") -> list[Any]:
    """Return the Hugging Face Trainers that are running `method`, or any method, in this thread."""
    trainer = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
    if trainer is None:
        return []
    frames = (frame for frame, _ in walk_stack(None) if method in ("", frame.f_code.co_name))
    callers = [frame.f_locals.get("self") for frame in frames]
    return [caller for caller in callers if isinstance(caller, trainer)]
