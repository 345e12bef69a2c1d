"""Change `trickle`'s compression ratio or delay mid-run, after applying all in-flight messages."""

from __future__ import annotations

from typing import TYPE_CHECKING

from arignote.base.step_numbers import step_name
from arignote.rules.base import Rule
from arignote.rules.trickle.coefficients import PLAIN, Coefficients
from arignote.rules.trickle.messages import AllGather
from arignote.rules.trickle.state import State

if TYPE_CHECKING:
    from arignote.replica.base import Replica


def advance(
    rule: Rule, state: State, replica: Replica, coefficients: Coefficients
) -> tuple[bool, AllGather]:
    """Apply all in-flight messages, then encode this step's message with the new settings.

    Returns:
        Whether a worker has asked to stop, and the all-gather with the new message.
    """
    transport = state.transport
    weights = state.weights
    held = rule._replaced_weights
    transport.wait_for_all(step_name(rule.steps))
    rule.recorder.end("comm")
    # Only stop flags must be kept: a worker with replaced weights flags its next message again.
    stops = any(gather.stop.any() for gather in transport.in_flight)
    # Only the first pass sees the optimizer's update d. The message that it encodes is never sent,
    # so its content stays in the residual.
    first = weights.advance(replica, coefficients, held, is_due=bool(transport.in_flight))
    transport.background.wait()
    samples = first.samples[transport.sender].clone()
    switch(rule, state, replica)
    gather = weights.advance(replica, PLAIN, held, is_due=False)
    transport.background.wait()
    gather.samples[transport.sender] = samples
    return stops, gather


def switch(rule: Rule, state: State, replica: Replica | None) -> None:
    """Apply all pending messages and switch to the newly chosen compression ratio and delay.

    The messages must have arrived. Without `replica`, they are discarded instead.
    """
    assert state.choice.amount is not None
    while replica is not None and state.transport.in_flight:
        state.weights.advance(replica, PLAIN, rule._replaced_weights, is_due=True)
    state.use_amount(rule, state.choice.amount)
