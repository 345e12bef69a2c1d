"""What the step of `trickle` and its rare phases share."""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from arignote.base.accelerator import DeviceClock, is_gpu
from arignote.recorder.phases import Clock, HostClock
from arignote.rules.base import Rule
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.choice import Choice
from arignote.rules.trickle.coefficients import Ratios
from arignote.rules.trickle.messages import AllGather, Flags

if TYPE_CHECKING:
    from arignote.rules.trickle.weights import Weights

TRIAL_STEPS = 3
_TRIAL = Amount(one_in=127, delay=1)


class Phase(Enum):
    """Where the workers are with their amount."""

    TRIAL = auto()
    """The steps are timed (`trial.py`)."""
    CHOOSING = auto()
    """Enough steps have been timed, and the workers are yet to choose together."""
    CHANGING = auto()
    """An amount is chosen, but the messages still have another one (`changes.py`)."""
    STEADY = auto()


class State:
    """One worker's weights, messages and estimates.

    Args:
        given, slices: the user's options.
        clock: returns the host's time in seconds.
    """

    def __init__(
        self, weights: Weights, given: Amount, slices: str, clock: Callable[[], float]
    ) -> None:
        self.weights = weights
        self.transport = weights.transport
        self._given = given
        self._slices = slices
        self.clock = clock
        self.step_clock: Clock = HostClock(clock)
        if is_gpu(self.transport.device):
            self.step_clock = DeviceClock(self.transport.device)
        self.met_at: int | None = None
        """With slots, the rounds before the last meeting."""
        self.has_restarted = False
        """Whether a meeting since the last step has let z start anew."""
        self.has_named_optimizer = False
        self.begin_trial()

    def begin_trial(self) -> None:
        """Forget the amount, so that the next steps are timed in order to choose it."""
        self.choice = Choice(self._given, self._slices, self.transport, self.weights.message_bytes)
        self.ratios = Ratios(self.weights.sampled)
        self.trial_step_ended = -math.inf
        self.wait_ended: Any = None
        """When the last step had its messages, on `step_clock`."""
        self.weights.allocate_messages(_TRIAL)

    @property
    def phase(self) -> Phase:
        """It follows from the choice, which a meeting or a checkpoint may change too."""
        choice = self.choice
        if choice.amount is not None:
            return Phase.STEADY if choice.amount == self.weights.amount else Phase.CHANGING
        is_over = choice.trial_steps >= TRIAL_STEPS and choice.can_choose
        return Phase.CHOOSING if is_over else Phase.TRIAL

    def use_amount(self, rule: Rule, chosen: Amount) -> None:
        """Forget the messages, which must have arrived, and make the next ones with `chosen`."""
        choice = self.choice
        self.weights.allocate_messages(
            chosen, is_timed=choice.follows_link, is_sliced=choice.is_sliced
        )
        rule.exchange.announcement = choice.announcement

    def send(
        self,
        rule: Rule,
        gather: AllGather,
        *,
        stop: bool = False,
        timer: Callable[[], float] | None = None,
    ) -> None:
        """End a round with the all-gather of its message; see `Transport.send`."""
        recorder = rule.recorder
        recorder.end("calc")
        if rule._slots is not None:
            rule._slots.fill()
        flags = Flags(stop, bool(rule._replaced_weights))
        recorder.wire_bytes += self.transport.send(gather, flags, f"step {rule.steps}", timer)
        recorder.exchanges += 1
        recorder.end("comm")
