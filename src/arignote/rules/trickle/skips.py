"""`trickle` in a DDP script, whose workers may skip steps; `rules/slots.py` has the argument.

A collective cannot lie in a step there. So the choice of an amount, its changes and the agreement
on loaded weights wait for a meeting at the end of a backward pass.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from arignote.rules.base import Rule
from arignote.rules.slots import Slots
from arignote.rules.trickle import changes, loads
from arignote.rules.trickle.coefficients import PLAIN
from arignote.rules.trickle.state import Phase, State

if TYPE_CHECKING:
    from arignote.replica.base import Replica

_DECIDING = Phase.CHOOSING, Phase.CHANGING
"""In these phases, and without a lag, a round would have to wait for the same round of the peers.
So a meeting must come right before it."""


def allows_round(slots: Slots, state: State, phase: Phase, what: str) -> bool:
    """Return whether the peers have made the rounds whose messages this one waits for."""
    lag = state.weights.lag
    if state.met_at != slots.rounds and (phase in _DECIDING or lag == 0):
        return False
    return slots.all_have_made(slots.rounds + 1 - max(lag, 1), what)


def wants_meeting(rule: Rule, slots: Slots, state: State) -> bool:
    """Return whether this worker asks for a meeting when the next slot opens."""
    # Weights that the script has loaded before its first pass should count from the start.
    if rule.steps == 0:
        return state.met_at is None or bool(rule._replaced_weights)
    if state.met_at != slots.rounds and (state.phase in _DECIDING or state.weights.lag == 0):
        return True
    has_leader = state.transport.shared_link is not None
    return loads.is_due(state) or (has_leader and state.choice.lags_leader)


def meet(rule: Rule, slots: Slots, state: State, replica: Replica) -> bool:
    """Make a meeting's collectives, and return whether they may have changed the weights.

    It adds no message, since the script may still restore the weights that it had saved.
    """
    choice = state.choice
    rule.recorder.end("calc")
    state.transport.wait_for_all(f"step {rule.steps + 1}")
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
    """Make the rounds that this worker lacks; without `replica`, only their transfers."""
    transport = state.transport
    weights = state.weights
    weights.forget_step()
    for _ in range(slots.rounds_behind("the end of training")):
        transport.background.wait()
        if state.phase is Phase.CHANGING:
            changes.switch(rule, state, replica)
        is_due = transport.wait_for_due(weights.amount.delay, f"step {rule.steps}") is not None
        rule.recorder.end("comm")
        gather = transport.next_gather()
        if replica is not None:
            weights.advance(replica, PLAIN, rule._replaced_weights, is_due=is_due)
        elif is_due:
            transport.in_flight.popleft()
        state.send(rule, gather)
