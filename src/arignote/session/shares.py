"""Decide which data loops get uneven per-worker batch sizes under `--shares`.

The decision is made before a loop's first batch, because data loaders prefetch. Only a backward
pass shows that a loop trains, so Arignote guesses and then checks the guess. The averaging weights
always follow the actual batch sizes.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from traceback import walk_stack
from typing import TYPE_CHECKING, Any

import torch

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.errors import UserError
from arignote.base.log import session_logger
from arignote.comm.base import Communicator
from arignote.config.shares import Shares, shares_option
from arignote.session import changed_batches

if TYPE_CHECKING:
    from arignote.rules.base import Rule

Stack = tuple[tuple[str, int], ...]
WHOLE_BATCHES = "pass each batch from the data loader to the model without splitting it"
_REMEMBERED = 8
"""The number of earlier training loops that are remembered."""
_READ_AHEAD = 2
"""Accelerate and Lightning may prefetch this many batches before the first one is trained on."""


@dataclass(eq=False)
class Epoch:
    """One iteration over a data loader whose batches may be split unevenly across workers."""

    dataset: Callable[[], Any]
    stack: Stack
    """The call stack from which the script started the iteration."""
    is_divided: bool
    full: tuple[int, ...] = ()
    """Each worker's samples in its first step."""
    trains: bool = False
    is_doubtful: bool = False
    """Whether earlier training was split unevenly, but this epoch is not because of eval mode."""
    own_sampler: str = ""
    """The name of the script's own batch sampler, whose batches stay whole."""
    taken: int = 0
    """The number of unevenly split batches that the script has fetched."""


class Division:
    """Decides which of a script's loops split their batches unevenly according to `shares`."""

    def __init__(self, shares: Shares, rank: int) -> None:
        self.shares = shares
        self._rank = rank
        self._trained: list[Epoch] = []
        self._ended: Epoch | None = None
        """An unevenly split epoch that has ended since the last backward pass."""
        self._said: set[str] = set()
        self.changed = changed_batches.ChangedBatches(shares.option, rank)

    def begin_epoch(self, dataset: Any, *, in_training_mode: bool, own_sampler: str = "") -> Epoch:
        """Start an epoch over `dataset`, guessing whether it trains and gets uneven batches."""
        stack = tuple((frame.f_code.co_filename, line) for frame, line in walk_stack(None))
        if own_sampler:
            alike = (1,) * len(self.shares.ratio)
            return Epoch(_reference(dataset), stack, False, alike, own_sampler=own_sampler)
        likeness = [(one.dataset() is dataset, one.stack == stack) for one in self._trained]
        # Some scripts call train() only within the loop, and others validate without eval().
        has_trained = any(map(all, likeness))
        is_plausible = not likeness or any(map(any, likeness))
        trains = has_trained or (in_training_mode and is_plausible)
        epoch = Epoch(_reference(dataset), stack, trains and torch.is_grad_enabled())
        if is_plausible and not trains:
            epoch.is_doubtful = any(one.is_divided for one in self._trained)
        return epoch

    def divide(self, epoch: Epoch, samples: int) -> None:
        """Split a global batch of `samples` across the workers, before `epoch` loads any data."""
        epoch.full = self.shares.counts(samples)
        self.say(self.shares.describe(epoch.full))
        self.changed.note_division(epoch.full)

    def note_batch(self, epoch: Epoch, counts: tuple[int, ...]) -> None:
        """Record that the script has taken a batch of `epoch`."""
        epoch.taken += epoch.is_divided
        if counts == epoch.full:
            self.changed.note_batch(counts)

    def end_epoch(self, epoch: Epoch, *, will_train: bool = False) -> None:
        """Record that the data loader has yielded the last batch of `epoch`."""
        if epoch.is_divided and not epoch.trains:
            self._ended = epoch
        if epoch.taken > _READ_AHEAD and not will_train:
            self.changed.warn_if_nothing_trains()

    def forget(self) -> None:
        """Forget earlier training loops, because another module may now train on different data."""
        self._trained.clear()
        self.changed.forget_training()
        self._ended = None

    def note_training(self, epoch: Epoch) -> None:
        """Record that a batch of `epoch` was used in a backward pass.

        Raises:
            UserError: this worker did not split the epoch's batches, but other workers may have.
        """
        if epoch.is_doubtful and not epoch.is_divided:
            # Often only worker 0 validates, and the others are still in training mode.
            advice = "call model.train() at the end of each validation"
            raise self.refusal("starts a new training loop in eval mode", advice)
        if not epoch.trains:
            self.remember(epoch)
            if not epoch.is_divided:
                self.say(self._why_undivided(epoch))
        if self._ended is not None and not self._ended.trains:
            self.say(
                f"{self.shares.option} split the batches of a loop that did not train the model. "
                "If this is a validation loop, Arignote needs to recognize it: call model.eval() "
                "before validation, or run the whole validation loop under torch.no_grad()."
            )
        self._ended = None

    def remember(self, epoch: Epoch) -> None:
        """Mark `epoch` as a training loop, so that similar loops are split unevenly later."""
        if epoch.trains:
            return
        epoch.trains = True
        others = [
            one
            for one in self._trained
            if one.stack != epoch.stack or one.dataset() is not epoch.dataset()
        ]
        self._trained = [*others[-_REMEMBERED:], epoch]

    def _why_undivided(self, epoch: Epoch) -> str:
        if epoch.own_sampler:
            return (
                f"{self.shares.option} is ignored for this loop, because it would mix up the "
                f"batches from the script's custom batch sampler ({epoch.own_sampler}). To use "
                "shares in this loop, pass batch_size to the DataLoader instead of a batch sampler."
            )
        return (
            f"{self.shares.option} is ignored for this loop until its next epoch. The loop looked "
            "like a validation loop, because it started in eval mode or on different data than "
            "the training so far."
        )

    def say(self, line: str) -> None:
        """Log a warning once, on rank 0, for a condition that all workers detect."""
        if self._rank == 0 and line not in self._said:
            self._said.add(line)
            session_logger.warning(line)

    def refusal(self, what: str, advice: str) -> UserError:
        """Return the error for script behavior `what` that `--shares` does not support."""
        return UserError(
            f"{self.shares.option} does not support a script that {what}. Either {advice}, or "
            "leave out the shares."
        )


def _reference(dataset: Any) -> Callable[[], Any]:
    try:
        return weakref.ref(dataset)
    except TypeError:
        # A list has no weak references.
        return lambda: dataset


def check_same_shares(comm: Communicator) -> None:
    """Raise a UserError if `--shares` differs between workers. All ranks must call this."""
    texts = comm.allgather_object(os.environ.get(SHARES_VARIABLE, ""), "the shares")
    for peer, text in zip(comm.peers, texts, strict=True):
        if text != texts[0]:
            raise UserError(
                f"{peer} has {SHARES_VARIABLE}={text!r}, but worker 0 has {texts[0]!r}. Set this "
                "environment variable to the same value on all hosts."
            )


_division: Division | None = None


def division_for(rule: Rule, *, is_new: bool = True) -> Division | None:
    """Return the batch-splitting state for a session that uses `rule`.

    Return None without `--shares`, or with a single worker.

    Raises:
        UserError: the shares do not suit the workers or the rule.
    """
    if rule.options.asynchronous and (text := os.environ.get(SHARES_VARIABLE)):
        raise UserError(
            f"{shares_option(text)} only applies to synchronous rules. Remove it, because with an "
            "asynchronous rule each worker already processes batches at its own speed."
        )
    return division_among(rule.comm, is_new=is_new)


def division_among(comm: Communicator, *, is_new: bool) -> Division | None:
    """Return the batch-splitting state that all modules use.

    Return None without `--shares`, or with a single worker.

    Args:
        is_new: whether a new module starts training, as opposed to a module switching rules.

    Raises:
        UserError: the shares do not suit the workers.
    """
    global _division
    text = os.environ.get(SHARES_VARIABLE)
    if not text:
        return None
    shares = Shares.parse(text, comm.size, shares_option(text))
    if comm.size == 1:
        return None
    if _division is None or _division.shares != shares:
        _division = Division(shares, comm.rank)
    changed_batches.current = _division.changed
    if is_new:
        _division.forget()
    return _division


class Weighting:
    """Validates one module's uneven batch split, and passes the batch sizes to its rule."""

    def __init__(self, division: Division, comm: Communicator, rule: Rule | None = None) -> None:
        self.division = division
        self._comm = comm
        self._rule = rule
        self.has_begun = False
        # A resumed script may validate or save before its first step.
        self.tell_rule(division.shares.ratio)

    def note_training(self, epoch: Epoch, shapes: Sequence[torch.Size] = ()) -> None:
        """Record that the module trains on a batch of `epoch`. All ranks must make the first call.

        Args:
            shapes: the shapes of the module's inputs, if they must differ between the workers.

        Raises:
            UserError: the workers split their batches differently, or the script ignores the split.
        """
        if not self.has_begun:
            self.has_begun = True
            self._compare_first_batch(epoch, shapes)
        self.division.note_training(epoch)

    def _compare_first_batch(self, epoch: Epoch, shapes: Sequence[torch.Size]) -> None:
        own = epoch.full, [list(shape) for shape in shapes]
        found = self._comm.allgather_object(own, "the first batch")
        if any(counts != found[0][0] for counts, _ in found):
            advice = (
                "use the same batch size on all workers and put the model in training mode on "
                "all of them"
            )
            raise self.division.refusal(
                "uses different data loader settings on different workers", advice
            )
        if shapes and all(one == found[0] for one in found):
            what = f"trains on inputs of shape {tuple(shapes[0])} on all workers"
            raise self.division.refusal(what, WHOLE_BATCHES)

    def tell_rule(self, counts: tuple[float, ...]) -> None:
        """Make the rule weight the workers in proportion to `counts` from its next step on."""
        if self._rule is None:
            return
        # Import lazily, because qsgd workers use this module without the engine's rules.
        from arignote.rules.driver import Driver

        Driver(self._rule).weigh_by(counts)
