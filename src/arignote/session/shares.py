"""Shares in a script: which loops are divided by them, and how the rule learns their weights.

A loop is divided or not from its first batch on, because loaders work ahead. Only a backward pass
shows that it trains, so we guess, and check the guess. The weights always follow the actual counts.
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
"""So many earlier training loops are recognized."""
_READ_AHEAD = 2
"""The loaders of Accelerate and Lightning may take so many batches before the first one trains."""


@dataclass(eq=False)
class Epoch:
    """One iteration over a loader that we could divide."""

    dataset: Callable[[], Any]
    stack: Stack
    """The calls through which the script has begun it."""
    is_divided: bool
    full: tuple[int, ...] = ()
    """Each worker's samples in its first step."""
    trains: bool = False
    is_doubtful: bool = False
    """Whether it follows a divided training, and only eval mode has kept it undivided."""
    own_sampler: str = ""
    """The name of the script's own batch sampler, whose batches stay whole."""
    taken: int = 0
    """The divided batches that the script has taken."""


class Division:
    """Decides which loops of a script are divided by `shares`."""

    def __init__(self, shares: Shares, rank: int) -> None:
        self.shares = shares
        self._rank = rank
        self._trained: list[Epoch] = []
        self._ended: Epoch | None = None
        """A divided epoch that has ended since the last backward pass."""
        self._said: set[str] = set()
        self.changed = changed_batches.ChangedBatches(shares.option, rank)

    def begin_epoch(self, dataset: Any, *, in_training_mode: bool, own_sampler: str = "") -> Epoch:
        """The script begins a loop over `dataset`."""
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
        """Divide a full step of so many samples, before the first batch of `epoch` is loaded."""
        epoch.full = self.shares.counts(samples)
        self.say(self.shares.describe(epoch.full))
        self.changed.note_division(epoch.full)

    def note_batch(self, epoch: Epoch, counts: tuple[int, ...]) -> None:
        """The script takes a batch of `epoch`."""
        epoch.taken += epoch.is_divided
        if counts == epoch.full:
            self.changed.note_batch(counts)

    def end_epoch(self, epoch: Epoch, *, will_train: bool = False) -> None:
        """The loader has yielded its last batch."""
        if epoch.is_divided and not epoch.trains:
            self._ended = epoch
        if epoch.taken > _READ_AHEAD and not will_train:
            self.changed.warn_if_nothing_trains()

    def forget(self) -> None:
        """A further module begins to train, perhaps on other data."""
        self._trained.clear()
        self.changed.forget_training()
        self._ended = None

    def note_training(self, epoch: Epoch) -> None:
        """A backward pass follows a batch of `epoch`.

        Raises:
            UserError: other workers may have divided this epoch, and this one has not.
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
        """Divide later loops that are like `epoch`, which trains, perhaps beside another one."""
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
        """Say once what all workers see."""
        if self._rank == 0 and line not in self._said:
            self._said.add(line)
            session_logger.warning(line)

    def refusal(self, what: str, advice: str) -> UserError:
        """Return the error for a script that does `what`."""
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
    """Raise a UserError unless all workers have the same shares, or none; collective."""
    texts = comm.allgather_object(os.environ.get(SHARES_VARIABLE, ""), "the shares")
    for peer, text in zip(comm.peers, texts, strict=True):
        if text != texts[0]:
            raise UserError(
                f"{peer} has {SHARES_VARIABLE}={text!r}, but worker 0 has {texts[0]!r}. Set this "
                "environment variable to the same value on all hosts."
            )


_division: Division | None = None


def division_for(rule: Rule, *, is_new: bool = True) -> Division | None:
    """Return the division for a session; see `division_among`.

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
    """Return the division that all modules share; None without shares.

    Args:
        is_new: whether a module begins to train, and does not only get another rule.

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
    """Checks how the batches of one module are divided, and tells its session's rule, if any."""

    def __init__(self, division: Division, comm: Communicator, rule: Rule | None = None) -> None:
        self.division = division
        self._comm = comm
        self._rule = rule
        self.has_begun = False
        # A resumed script may validate or save before its first step.
        self.tell_rule(division.shares.ratio)

    def note_training(self, epoch: Epoch, shapes: Sequence[torch.Size] = ()) -> None:
        """The module trains on a batch of `epoch`; the first call is collective.

        Args:
            shapes: those of the module's inputs, if they must differ between the workers.

        Raises:
            UserError: the workers have divided their batches differently, or do not use them.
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
        """Let the workers weigh in this ratio from the rule's next step on."""
        if self._rule is None:
            return
        # Workers under qsgd import this file, and need no rule.
        from arignote.rules.driver import Driver

        Driver(self._rule).weigh_by(counts)
