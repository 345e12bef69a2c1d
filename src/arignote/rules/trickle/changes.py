"""A change of the amount of `trickle`, at which all messages in flight are added at once."""

from __future__ import annotations

from typing import TYPE_CHECKING

from arignote.rules.base import Rule
from arignote.rules.trickle.coefficients import PLAIN, Coefficients
from arignote.rules.trickle.messages import AllGather
from arignote.rules.trickle.state import State

if TYPE_CHECKING:
    from arignote.replica.base import Replica


def advance(
    rule: Rule, state: State, replica: Replica, coefficients: Coefficients
) -> tuple[bool, AllGather]:
    """Make the pass of a step with all messages, and encode the new one with the chosen amount.

    Returns:
        Whether a worker has asked to stop, and the all-gather with the new message.
    """
    transport = state.transport
    weights = state.weights
    held = rule._replaced_weights
    transport.wait_for_all(f"step {rule.steps}")
    rule.recorder.end("comm")
    # A worker with replaced weights says so again in its next message.
    stops = any(gather.stop.any() for gather in transport.in_flight)
    # Only the first pass finds a step d. What a pass encodes stays in the residual, unless it
    # is sent.
    first = weights.advance(replica, coefficients, held, is_due=bool(transport.in_flight))
    transport.background.wait()
    samples = first.samples[transport.sender].clone()
    switch(rule, state, replica)
    gather = weights.advance(replica, PLAIN, held, is_due=False)
    transport.background.wait()
    gather.samples[transport.sender] = samples
    return stops, gather


def switch(rule: Rule, state: State, replica: Replica | None) -> None:
    """Add all messages in flight, which must have arrived, and use the chosen amount."""
    assert state.choice.amount is not None
    while replica is not None and state.transport.in_flight:
        state.weights.advance(replica, PLAIN, rule._replaced_weights, is_due=True)
    state.use_amount(rule, state.choice.amount)
