"""Weights that the script has replaced (`rules/replaced.py`), from which z starts anew.

A sender sets a flag in its messages. When such a message is due, all workers know of it and agree.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from arignote.rules.base import Rule, StepInput, StepResult
from arignote.rules.trickle.state import State

if TYPE_CHECKING:
    from arignote.replica.base import Replica


def agree_in_step(rule: Rule, replica: Replica) -> bool:
    """A message with the flag has arrived; return whether the step may go on with its round."""
    if rule._slots is not None:
        return False  # A peer may skip this step, so the workers ask for a meeting.
    rule._agree_on_replaced(replica)
    return True


def is_due(state: State) -> bool:
    """Return whether the oldest messages have the flag; before they arrive, only our own counts."""
    transport = state.transport
    if len(transport.in_flight) < state.weights.amount.delay:
        return False
    oldest = transport.in_flight[0]
    flags = oldest.has_replaced.tolist()
    return bool(any(flags) if oldest.has_arrived else flags[transport.sender])


def agree_in_meeting(rule: Rule, state: State, replica: Replica, *, is_first: bool) -> bool:
    """Return whether the weights may have changed; collective. The messages must have arrived."""
    if is_first:
        return rule._any_has_replaced() and rule._agree_on_replaced(replica)
    if not is_due(state):
        return False
    state.transport.in_flight[0].has_replaced[:] = 0
    state.has_restarted = rule._agree_on_replaced(replica)
    return state.has_restarted


def after_restart(state: State) -> None:
    """The first step after such a meeting counts as a change by the script."""
    state.has_restarted = False
    state.weights.forget_step()


def step_of_one_sender(rule: Rule, replica: Replica, step_input: StepInput) -> StepResult:
    """There is nothing to send, but a host's workers must stop and load together; collective."""
    checks = [bool(rule._replaced_weights)]
    own = StepInput(step_input.samples, step_input.loss, step_input.stop, checks=checks)
    result = rule._send_signals(own).wait(f"step {rule.steps}")
    if result.checks[0]:
        rule._agree_on_replaced(replica)
    rule.recorder.end("calc")
    return result
