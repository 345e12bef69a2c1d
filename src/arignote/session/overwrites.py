"""Detect an optimizer or script that overwrites the weight updates received from other workers.

This covers the cases that `masters.py` cannot fix.

*By behavior.* The weights are sampled before and after an exchange and the next update. An
element's change counts as undone if the update returns it close to its value before the exchange. A
gradient can do that to some elements, but not to nearly all of them several times in a row.
Elements that are zero or at a bound are ignored, because pruning and clipping legitimately reset
them. Samples are evaluated one step later to avoid a GPU synchronization. After the first
exchanges, only one exchange is checked after each step in `schedule.py`. If `auto` has
chosen the rule, undone exchanges stop the run, and otherwise they cause a warning.

*By structure.* Some optimizers slowly or occasionally pull the weights toward a stored tensor,
which looks like a gradient. The first steps therefore search for optimizer tensors that are close
to the weights but are not master weights. Such a tensor may be harmless, and the warning says so.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.optim import Optimizer

from arignote.base import rule_names
from arignote.base.accelerator import Reading
from arignote.base.errors import UserError
from arignote.replica.probe import Probe, Values, sample, values_of
from arignote.session import schedule
from arignote.session.masters import MasterWeights
from arignote.session.optimizer_steps import parameters_of

# These thresholds are heuristics. In `test_overwrites.py`, they must flag dual averaging and
# Lookahead within a few steps, and none of the HARMLESS optimizers.
_ELEMENTS = 1 << 14
"""The approximate number of elements sampled across all parameters. An exchange may change few."""
_FEW_ELEMENTS = 64
_FIRST_EXCHANGES = 12
_IDLE_STEPS = 2048
"""Stop checking if the rule changes nothing for this many steps, as with identical data."""
_REPEATS = 3
"""The number of consecutive exchanges that must be undone before they are reported."""
_GONE_SHARE = 0.8
"""An exchange counts as undone if this fraction of its squared change is reverted."""
_SIGHTINGS = 2
"""A tensor must be close to the weights in this many of the first steps."""
_NEAR = 0.5
"""A tensor is close if its RMS distance is below this fraction of the weights' std."""

_EFFECT = "each worker trains independently or discards the other workers' updates"


@dataclass
class _Exchange:
    """Samples of the weights taken before and after one exchange and the next optimizer update."""

    step: int
    before: Reading
    after: Reading | None = None
    before_update: Reading | None = None
    after_update: Reading | None = None


class OverwriteCheck:
    """Checks that the optimizer or script does not undo the rule's changes to the weights."""

    def __init__(
        self, module: nn.Module, parameters: Sequence[nn.Parameter], masters: MasterWeights
    ) -> None:
        self._parameters = [p for p in parameters if p.is_floating_point() and p.numel()]
        self._names = {id(p): name for name, p in module.named_parameters()}
        self._masters = masters
        elements = max(_FEW_ELEMENTS, _ELEMENTS // max(1, len(self._parameters)))
        self._probe = Probe(self._parameters, partial(sample, elements=elements))
        self._is_done = not self._parameters
        self._steps = 0
        self._next_look = 0
        self._exchanges = 0
        self._last_exchange = 0
        self._period = 0
        self._open: _Exchange | None = None
        self._complete: _Exchange | None = None
        self._undone: Counter[Optimizer | None] = Counter()
        """The number of consecutive undone exchanges per optimizer (None: other parameters)."""
        self._sightings: Counter[tuple[Optimizer, str]] = Counter()

    def before_update(self) -> None:
        """Sample the weights as the script has left them. Call this before any optimizer step."""
        if self._open is not None and self._open.before_update is None:
            self._open.before_update = self._probe.read()

    def after_update(self, optimizers: Sequence[Optimizer]) -> str:
        """Return a warning, once, if the other workers' updates keep being overwritten.

        Call this after the optimizer update and before the rule runs.

        Raises:
            UserError: the updates are certainly overwritten, and `auto` has chosen the rule.
        """
        if self._is_done:
            return ""
        self._steps += 1
        is_resting = schedule.FIRST_STEPS < self._steps < self._next_look
        if is_resting and not (self._open or self._complete):
            return ""
        warning = self._judge(optimizers) or self._by_structure(optimizers)
        self._complete = self._open
        self._open = None
        if warning or self._steps > self._next_look + _IDLE_STEPS:
            self._is_done = True
            return warning
        is_looking = self._steps >= self._next_look
        if self._complete is not None or is_looking:
            now = self._probe.read()
            if self._complete is not None:
                self._complete.after_update = now
            if is_looking:
                self._open = _Exchange(self._steps, now)
        return ""

    def after_exchange(self) -> None:
        """Sample the weights after the rule's step, whether or not it exchanged anything."""
        if self._open is not None:
            self._open.after = self._probe.read()

    def at_end(self, optimizers: Sequence[Optimizer]) -> str:
        """Return the warning, or raise the error, that the next step would have given."""
        was_done, self._is_done = self._is_done, True
        return "" if was_done else self._judge(optimizers)

    def _judge(self, optimizers: Sequence[Optimizer]) -> str:
        warning = self._by_behavior(optimizers)
        if warning and rule_names.is_chosen_by_auto():
            self._is_done = True
            raise UserError(warning)
        return warning

    def _by_behavior(self, optimizers: Sequence[Optimizer]) -> str:
        exchange = self._complete
        if exchange is None or exchange.after is None or exchange.after_update is None:
            return ""
        before = values_of(exchange.before)
        added = values_of(exchange.after) - before
        if not added.any():
            return ""
        lengths = self._probe.lengths
        for reading in filter(None, (exchange.before_update, exchange.after_update)):
            added[_is_pinned(values_of(reading), lengths)] = 0
        left = values_of(exchange.after_update) - before
        # One optimizer may overwrite its parameters while another one keeps the exchange.
        owners = {id(p): optimizer for optimizer in optimizers for p in parameters_of(optimizer)}
        for owner in (*optimizers, None):
            is_member = [owners.get(id(p)) is owner for p in self._parameters]
            own = np.repeat(is_member, lengths)
            is_undone = _is_undone(added[own], left[own])
            if is_undone:
                self._undone[owner] += 1
            elif is_undone is not None:
                del self._undone[owner]
            if self._undone[owner] == _REPEATS:
                number = np.cumsum(lengths).searchsorted(np.abs(added * own).argmax(), "right")
                name = self._names.get(id(self._parameters[number]), "the weights")
                return (
                    f"the update from the other workers to {name} was undone by the next step "
                    f"{_REPEATS} times in a row. The optimizer or the script is overwriting the "
                    f"weights, which means that {_EFFECT}. {_advice()}"
                )
        self._plan(exchange.step)
        return ""

    def _plan(self, step: int) -> None:
        """Schedule the next check after an exchange in `step`."""
        self._exchanges += 1
        gap = step - self._last_exchange
        self._last_exchange = step
        self._period = min(gap, self._period or gap)
        periods = 1
        is_suspicious = bool(self._undone) and self._exchanges < 8 * _FIRST_EXCHANGES
        if self._exchanges >= _FIRST_EXCHANGES and not is_suspicious:
            distance = schedule.next_due(step) - step
            periods = -(-distance // self._period)
        self._next_look = step + periods * self._period

    def _by_structure(self, optimizers: Sequence[Optimizer]) -> str:
        if self._steps > schedule.FIRST_STEPS:
            return ""
        for optimizer in optimizers:
            # Build the list first, so that all device-to-host copies start before any wait.
            for place in _places_near_weights(list(self._unexplained(optimizer))):
                self._sightings[optimizer, place] += 1
                if self._sightings[optimizer, place] == _SIGHTINGS:
                    return (
                        f"the optimizer {type(optimizer).__name__} appears to keep a copy of the "
                        f"weights in {place}, which Arignote does not synchronize. If the "
                        f"optimizer overwrites the weights from that copy, {_EFFECT}. {_advice()}"
                    )
        return ""

    def _unexplained(self, optimizer: Optimizer) -> Iterator[tuple[str, Reading, Reading]]:
        """Sample each optimizer tensor that is not a master weight, along with its parameter."""
        known = set(map(id, self._parameters))
        by_shape = defaultdict(list)
        for parameter in parameters_of(optimizer):
            by_shape[parameter.shape].append(parameter)
        counts: Counter[tuple[str, torch.Size]] = Counter()
        for place, tensor, owner in self._masters.unexplained(optimizer):
            alike = by_shape[tensor.shape]
            if owner is None and alike:
                # A list of copies is in the order of the optimizer's parameters.
                owner = alike[counts[place, tensor.shape] % len(alike)]
                counts[place, tensor.shape] += 1
            if owner is not None and id(owner) in known and owner.numel() == tensor.numel():
                kept = sample(tensor, _FEW_ELEMENTS).to(owner.dtype)
                yield place, Reading(kept), Reading(sample(owner, _FEW_ELEMENTS))


def _advice() -> str:
    if rule_names.is_chosen_by_auto():
        return f"Use {rule_names.rule_option('qsgd')} instead, which keeps the weights identical."
    return "Use the rule bsp instead."


def _is_pinned(values: Values, lengths: Sequence[int]) -> NDArray[np.bool_]:
    """Return which elements are zero, or the largest or smallest of their parameter."""
    parts = np.split(values, np.cumsum(lengths)[:-1])
    return np.concatenate([(x == 0) | (x == x.max()) | (x == x.min()) for x in parts])


def _is_undone(added: Values, left: Values) -> bool | None:
    """Return whether the next update undid the change `added` by an exchange; None if unclear."""
    squares = added**2
    total = squares.sum()
    if total <= 2 * squares.max(initial=0):
        return None  # A single element may have gone back by chance.
    is_gone = np.abs(left) < np.abs(added) / 2
    kept_share = (left * added).sum() / total
    return bool(squares[is_gone].sum() > _GONE_SHARE * total and abs(kept_share) < 1 - _GONE_SHARE)


def _places_near_weights(samples: Sequence[tuple[str, Reading, Reading]]) -> list[str]:
    """Return the optimizer state entries whose tensors are mostly close to their parameters."""
    votes: defaultdict[str, list[bool]] = defaultdict(list)
    for place, kept, own in samples:
        weights = values_of(own)
        difference = values_of(kept) - weights
        # Constant weights resemble any constant. An equal tensor may yet prove to be a master.
        if weights.std() > 0 and difference.any():
            distance = np.sqrt(np.mean(difference**2))
            votes[place] += [distance < _NEAR * weights.std()] * len(weights)
    return [place for place, are_near in votes.items() if np.mean(are_near) > 0.5]
