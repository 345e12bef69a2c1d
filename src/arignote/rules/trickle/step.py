"""The work that `trickle` does after each optimizer step: apply received updates and send its own.

A regular step waits for the messages that are due, makes one pass over the weights, and sends a new
message. In a DDP script, it first asks `skips.py` whether the peers have taken their steps. Other
modules handle rare events: the timed first steps (`trial.py`), loaded weights (`loads.py`), and a
change of the compression ratio or delay (`changes.py`).

`Weights` and `Transport` precompute the tables and views, so a step only adds the optimizer's data.
"""

from __future__ import annotations

import dataclasses
import math
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from arignote.base.log import session_logger
from arignote.base.step_numbers import step_name
from arignote.recorder.phases import Clock
from arignote.rules.base import Rule, StepInput, StepResult
from arignote.rules.trickle import changes, loads, skips, trial
from arignote.rules.trickle.codec import COLUMNS
from arignote.rules.trickle.coefficients import (
    PLAIN,
    Coefficients,
    before_momentum,
    caution_for,
    disagreement_for,
    look_ahead_for,
    residual_decay_for,
    stretch_for,
)
from arignote.rules.trickle.state import Phase, State

if TYPE_CHECKING:
    from arignote.replica.base import Replica


def step(rule: Rule, state: State, replica: Replica, step_input: StepInput) -> StepResult:
    """Apply the messages that are due, and send the largest elements of the unsent update."""
    transport = state.transport
    weights = state.weights
    slots = rule._slots  # Only a DDP script has slots, because its workers may skip steps.
    what = step_name(rule.steps)
    phase = state.phase
    result = step_input.alone()
    asks_to_stop = step_input.stop
    if state.has_restarted:
        loads.after_restart(state)
    if phase in (Phase.TRIAL, Phase.CHOOSING):
        trial_seconds = trial.computing_seconds(state)
        result = trial.synchronize(rule, step_input)
        asks_to_stop = False  # `synchronize` has already told all workers of a request to stop.

    # Wait for the messages that are due. If a peer has skipped the step that would have sent one,
    # waiting could deadlock: the peer may be in the script's next collective, waiting for us. So
    # this step then stays local, and a later message carries its change.
    is_timed = transport.is_timed or phase is Phase.CHOOSING
    computing = state.wait_ended, state.step_clock.now() if is_timed else None
    has_round = slots is None or skips.allows_round(slots, state, phase, what)
    due = transport.wait_for_due(weights.amount.delay, what) if has_round else None
    stops = False
    if due is not None:
        rule.recorder.end("comm")
        stops = any(due.stop.tolist())
        if any(due.has_replaced.tolist()):
            has_round = loads.agree_in_step(rule, replica)
    if is_timed:
        state.wait_ended = state.step_clock.now()
    if not has_round:
        return result
    if phase is Phase.CHOOSING:
        trial.choose(rule, state)
        phase = state.phase
    if phase is Phase.TRIAL:
        trial_begun = state.clock()

    # The due messages carry samples for the coefficients, and timings that may change the amount.
    is_due = len(transport.in_flight) >= weights.amount.delay
    coefficients = coefficients_of(rule, state, replica, is_due=is_due)
    if phase is Phase.TRIAL:
        coefficients = PLAIN._replace(stretch=coefficients.stretch)
    elif phase is Phase.STEADY and is_due:
        chosen = state.choice.follow(transport.timing(transport.in_flight[0]), rule.steps)
        # In a DDP script a peer may skip this step, so the new amount waits for the next backward
        # pass. Elsewhere, the change begins now.
        if chosen is not None and slots is None:
            phase = state.phase

    # One pass adds the due messages to the weights, and encodes the new message. It leaves out
    # weights that the script has replaced, until the workers agree on them, because the common
    # weights still belong to the old values.
    if phase is Phase.CHANGING:
        stops, gather = changes.advance(rule, state, replica, coefficients)
    else:
        gather = weights.advance(replica, coefficients, rule._replaced_weights, is_due=is_due)

    timer = partial(_seconds, state.step_clock, *computing)
    state.send(rule, gather, stop=asks_to_stop, timer=timer)
    if phase is Phase.TRIAL:
        trial.end_step(state, trial_seconds, trial_begun)
    return dataclasses.replace(result, stop=True) if stops else result


def coefficients_of(rule: Rule, state: State, replica: Replica, *, is_due: bool) -> Coefficients:
    """Compute this step's update scaling, residual decay and look-ahead from received samples."""
    one_in, delay = state.weights.amount
    if not replica.normalizes_steps:
        if not state.has_named_optimizer and state.choice.amount is not None:
            _name_unknown_optimizer(rule, state, replica)
        return PLAIN
    ratios = state.ratios
    shares = state.transport.shares
    if is_due:
        # A bfloat16 is the upper half of a float32.
        bits = state.transport.in_flight[0].sample_bits.astype(np.uint32) << 16
        ratios.note(bits.view(np.float32), shares)
    groups = replica._groups(is_in_step=True)
    # A user's own `Replica` class reports no parameter groups.
    noise_left = groups.noise_left() if len(groups.indexes) else 1.0
    caution = caution_for(len(shares), delay)
    of_gradients = before_momentum(ratios.estimate(shares), noise_left, shares, caution)
    stretch = stretch_for(of_gradients, delay)
    rule.recorder.note("stretch", float(np.sort(stretch)[len(stretch) // 2]))
    disagreement = disagreement_for(ratios.of_model(shares), shares)
    decay = residual_decay_for(one_in, disagreement, caution)
    # A model smaller than one block has fewer rows, so its elements are sent sooner.
    rows = math.ceil(state.weights.longest_vector / COLUMNS)
    look_ahead = look_ahead_for(noise_left, state.weights.lag, min(one_in, rows))
    return Coefficients(stretch, decay, look_ahead * stretch)


def _name_unknown_optimizer(rule: Rule, state: State, replica: Replica) -> None:
    name = replica._groups(is_in_step=True).unknown_beside_adam
    state.has_named_optimizer = bool(name)
    if name and rule.comm.rank == 0:
        session_logger.warning(
            "trickle normally scales up the updates of optimizers like Adam, because averaging "
            f"over the workers shrinks them. It does not recognize the optimizer {name}, so it "
            "scales no updates, and the model may converge more slowly than with DDP. If "
            f"{name} only tracks the weights (for example, an EMA), create it without an lr and "
            "call its step() last."
        )


def _seconds(clock: Clock, begun: Any, ended: Any) -> float:
    """Return a step's computation time in seconds, or infinity if it is unknown."""
    seconds = None if begun is None or ended is None else clock.seconds(begun, ended, wait=False)
    return math.inf if seconds is None else seconds
