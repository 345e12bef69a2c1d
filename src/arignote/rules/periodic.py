"""Base classes for rules in which all workers take local steps and synchronize periodically.

A subclass of `Periodic` defines `round`, in which all workers exchange and change
`replica.parameters`; see `examples/pair_mean.py`.

A round begins with an all-reduce of the control flags, which tells every worker whether any of them
has received a stop signal. With a long period, the next round may be too far away. But a worker
cannot stop by itself either: if worker 1 stopped at step 20, worker 0 would wait in the round at
step 50 until it timed out.

The workers therefore start a non-blocking all-reduce of the flags every SIGNAL_STEPS steps, and
read the result SIGNAL_STEPS steps later. This way, they all see the signal at the same step.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Any, ClassVar

from arignote.base.step_numbers import step_name
from arignote.config.spec import Period
from arignote.rules import replaced
from arignote.rules.base import Rule, RuleOptions, StepInput, StepResult

if TYPE_CHECKING:
    from arignote.replica.base import Replica
    from arignote.rules.signals import Signals

SIGNAL_STEPS = 8


class PeriodicOptions(RuleOptions):
    """Options of a rule that synchronizes the workers at a fixed interval."""

    period: Period = 8
    """The number of local steps between synchronization rounds."""


class Lockstep(Rule):
    """Base class for rules that take local steps but stop all workers at the same step."""

    weights_are_local = True

    _samples = 0.0
    """This worker's samples since the last round."""
    _signals: Signals | None = None
    """The all-reduce of the control flags that is in flight."""
    _rule_within_host: Rule | None = None

    def step_with(self, inner: Rule) -> None:
        """Use the rule `inner` for the steps between rounds, instead of purely local steps."""
        self._rule_within_host = inner

    def update(self, replica: Replica, step_input: StepInput) -> None:
        """Run one optimizer step, using only this worker's gradient unless an inner rule is set."""
        if self._rule_within_host is None:
            self.local_step(replica, step_input)
        else:
            self._rule_within_host.step(replica, step_input)
            self.steps += 1

    @property
    def _looks_before_update(self) -> bool:
        return type(self).update is not Lockstep.update or type(self).step is not Lockstep.step

    def settle(self, replica: Replica) -> None:
        """After each step, complete the exchanges that earlier steps began."""

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        self.update(replica, step_input)
        self._samples += step_input.samples
        self.settle(replica)
        result = self._after_update(replica, step_input)
        replica.publish_parameters()
        self.recorder.end("calc")
        return result

    def _after_update(self, replica: Replica, step_input: StepInput) -> StepResult:
        if self.steps % SIGNAL_STEPS:
            return step_input.alone()
        result = self._read_signals() or step_input.alone()
        own = StepInput(step_input.samples, step_input.loss, step_input.stop)
        self._signals = self._send_signals(own)
        self.recorder.end("sync")
        return result

    def _read_signals(self) -> StepResult | None:
        """Wait for the all-reduce of the control flags, if one is in flight."""
        signals = self._signals
        if signals is None:
            return None
        self._signals = None
        return signals.wait(step_name(self.steps))

    def finish(self, replica: Replica) -> None:
        self._read_signals()
        super().finish(replica)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "samples": self._samples}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._samples = float(state["samples"])


class Periodic(Lockstep):
    """Base class for rules that synchronize all workers periodically. Subclasses define `round`."""

    options_type: ClassVar[type[RuleOptions]] = PeriodicOptions
    _agrees_in_rounds = True
    _is_within_host = False
    """Whether this is the inner rule of a `TwoLevel` rule."""
    _step_of_last_round = -1

    @abstractmethod
    def round(self, replica: Replica, weight: float | None) -> None:
        """Synchronize `replica.parameters` across workers. All ranks call this after the same step.

        Args:
            weight: this worker's samples since the last round, divided by their mean over the
                workers (see `average`). It is None if all workers had the same number of samples.
        """

    def is_due(self, replica: Replica) -> bool:
        """Return whether to synchronize after this step. All workers must get the same result."""
        period: int = self.options.period  # type: ignore[attr-defined]
        return self.steps % period == 0

    def random_partner(self) -> int:
        """Return this worker's partner in the current round's random pairing of all workers.

        If the number of workers is odd, one worker is paired with itself.
        """
        from arignote.exchange.vector_messages import random_partners

        number = self.steps // self.options.period - 1  # type: ignore[attr-defined]
        return random_partners(self.comm.size, number, self.seed)[self.comm.rank]

    def samples_of_round(self) -> float:
        """Return this worker's sample count since the last round, used to weight the average."""
        return self._samples

    def _agree_on_replaced(self, replica: Replica) -> bool:
        if not self._is_within_host:
            return super()._agree_on_replaced(replica)
        # Keep the replacements recorded, because the outer rule needs them in its next round.
        self._replaced_weights.update(replaced.share(self._replaced_weights, replica, self.comm))
        return bool(self._replaced_weights)

    def _after_update(self, replica: Replica, step_input: StepInput) -> StepResult:
        if not self.is_due(replica):
            return super()._after_update(replica, step_input)
        replica.prepare_parameters()
        # Finish the pending all-reduce first, since a worker that left its loop may have joined it.
        signals = self._read_signals()
        stop = step_input.stop or (signals is not None and signals.stop)
        has_replaced = bool(self._replaced_weights)
        own = StepInput(self.samples_of_round(), step_input.loss, stop, checks=[has_replaced])
        result = self._send_signals(own).wait(step_name(self.steps))
        self.recorder.end("sync")
        if result.checks[0]:
            # The script has replaced weights on at least one worker.
            self._agree_on_replaced(replica)
        self.round(replica, result.weight)
        self.recorder.exchanges += 1
        self._step_of_last_round = self.steps
        self._samples = 0.0
        self.recorder.end("comm")
        return result
