"""Time the first steps of `trickle`, excluding waits, to choose the compression ratio and delay."""

from __future__ import annotations

from arignote.base.step_numbers import step_name
from arignote.rules.base import Rule, StepInput, StepResult
from arignote.rules.trickle.state import State


def computing_seconds(state: State) -> float:
    """Wait for the GPUs, then return the seconds since the previous step ended."""
    state.weights.wait_for_devices()
    return state.clock() - state.trial_step_ended


def synchronize(rule: Rule, step_input: StepInput) -> StepResult:
    """Keep the workers in lockstep during tuning, unless the script may skip steps.

    All ranks must call this.
    """
    if rule._slots is not None:
        return step_input.alone()
    result = rule._send_signals(step_input).wait(step_name(rule.steps))
    rule.recorder.end("sync")
    return result


def end_step(state: State, seconds: float, begun: float) -> None:
    """Record a tuning step's computation time: `seconds` plus the time since `begun`."""
    state.trial_step_ended = state.clock()
    state.choice.note_trial_step(seconds + state.trial_step_ended - begun)


def choose(rule: Rule, state: State) -> None:
    """Choose the compression settings unless the network is busy. All ranks must call this."""
    if chosen := state.choice.choose(rule.comm):
        state.use_amount(rule, chosen)
    rule.recorder.end("sync")
