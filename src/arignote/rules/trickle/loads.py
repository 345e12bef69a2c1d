"""Reset `trickle`'s global weights when a script overwrites weights, such as from a checkpoint.

`rules/replaced.py` detects the change, and the sender sets a flag in its messages. When a flagged
message is due, all workers see the flag and agree on the new weights.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from arignote.base.step_numbers import step_name
from arignote.rules.base import Rule, StepInput, StepResult
from arignote.rules.trickle.state import State

if TYPE_CHECKING:
    from arignote.replica.base import Replica


def agree_in_step(rule: Rule, replica: Replica) -> bool:
    """Sync weights that the script overwrote, or return False if that must wait until later."""
    if rule._slots is not None:
        return False  # A peer may skip this step, so defer to a meeting (`skips.py`).
    rule._agree_on_replaced(replica)
    return True


def is_due(state: State) -> bool:
    """Return whether the messages due in this step report that a script overwrote weights.

    Until the messages have arrived, only this sender's flag is checked.
    """
    transport = state.transport
    if len(transport.in_flight) < state.weights.amount.delay:
        return False
    oldest = transport.in_flight[0]
    flags = oldest.has_replaced.tolist()
    return bool(any(flags) if oldest.has_arrived else flags[transport.sender])


def agree_in_meeting(rule: Rule, state: State, replica: Replica, *, is_first: bool) -> bool:
    """Sync any weights that the script overwrote, and return whether weights may have changed.

    All ranks must call this, after the in-flight messages have arrived.
    """
    if is_first:
        return rule._any_has_replaced() and rule._agree_on_replaced(replica)
    if not is_due(state):
        return False
    state.transport.in_flight[0].has_replaced[:] = 0
    state.has_restarted = rule._agree_on_replaced(replica)
    return state.has_restarted


def after_restart(state: State) -> None:
    """Treat the first optimizer step after a reset of the global weights as a manual edit."""
    state.has_restarted = False
    state.weights.forget_step()


def step_of_one_sender(rule: Rule, replica: Replica, step_input: StepInput) -> StepResult:
    """Run a step with a single sender, exchanging only control flags. All ranks must call this."""
    checks = [bool(rule._replaced_weights)]
    own = StepInput(step_input.samples, step_input.loss, step_input.stop, checks=checks)
    result = rule._send_signals(own).wait(step_name(rule.steps))
    if result.checks[0]:
        rule._agree_on_replaced(replica)
    rule.recorder.end("calc")
    return result
