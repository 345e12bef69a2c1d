"""Keep `trickle` from deadlocking in DDP scripts where some workers skip an optimizer step.

A step cannot contain a collective, because a peer may skip it. Choosing or changing the compression
settings and agreeing on loaded weights are therefore deferred to a *meeting* of all workers at the
end of a backward pass. A *round* is a step that sends a message. See `rules/slots.py` for details.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from arignote.base.step_numbers import step_name
from arignote.rules.base import Rule
from arignote.rules.slots import Slots
from arignote.rules.trickle import changes, loads
from arignote.rules.trickle.coefficients import PLAIN
from arignote.rules.trickle.state import Phase, State

if TYPE_CHECKING:
    from arignote.replica.base import Replica

_DECIDING = Phase.CHOOSING, Phase.CHANGING
"""In these phases, or with a lag of 0, a round would have to wait for the peers' current round. A
meeting must therefore come right before the round."""


def allows_round(slots: Slots, state: State, phase: Phase, what: str) -> bool:
    """Return whether this step can exchange messages without waiting on a peer's skipped step."""
    lag = state.weights.lag
    if state.met_at != slots.rounds and (phase in _DECIDING or lag == 0):
        return False
    return slots.all_have_made(slots.rounds + 1 - max(lag, 1), what)


def wants_meeting(rule: Rule, slots: Slots, state: State) -> bool:
    """Return whether this worker needs all workers to synchronize after the next backward pass."""
    # Synchronize weights that the script loaded before its first backward pass right away.
    if rule.steps == 0:
        return state.met_at is None or bool(rule._replaced_weights)
    if state.met_at != slots.rounds and (state.phase in _DECIDING or state.weights.lag == 0):
        return True
    has_leader = state.transport.shared_link is not None
    return loads.is_due(state) or (has_leader and state.choice.lags_leader)


def meet(rule: Rule, slots: Slots, state: State, replica: Replica) -> bool:
    """Run the deferred collectives, and return whether they may have changed the weights.

    No messages are applied here, because the script may still restore weights that it saved.
    """
    choice = state.choice
    rule.recorder.end("calc")
    state.transport.wait_for_all(step_name(rule.steps + 1))
    is_changed = loads.agree_in_meeting(rule, state, replica, is_first=slots.rounds == 0)
    was_on_trial = choice.amount is None
    if state.phase is Phase.CHOOSING:
        choice.choose(rule.comm)
    choice.settle()
    if choice.amount is not None and was_on_trial:
        state.use_amount(rule, choice.amount)
    elif choice.amount is not None and state.phase is Phase.CHANGING:
        state.weights.cut_slices(choice.amount.one_in)
    state.met_at = slots.rounds
    rule.recorder.end("sync")
    return is_changed


def even_out(rule: Rule, slots: Slots, state: State, replica: Replica | None) -> None:
    """Catch up on the message exchanges that this worker missed by skipping steps.

    Without `replica`, only the transfers run and the weights are not updated.
    """
    transport = state.transport
    weights = state.weights
    weights.forget_step()
    for _ in range(slots.rounds_behind("the end of training")):
        transport.background.wait()
        if state.phase is Phase.CHANGING:
            changes.switch(rule, state, replica)
        is_due = transport.wait_for_due(weights.amount.delay, step_name(rule.steps)) is not None
        rule.recorder.end("comm")
        gather = transport.next_gather()
        if replica is not None:
            weights.advance(replica, PLAIN, rule._replaced_weights, is_due=is_due)
        elif is_due:
            transport.in_flight.popleft()
        state.send(rule, gather)
