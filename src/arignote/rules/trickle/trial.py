"""The first steps of `trickle`, which are timed without their waits, to choose an amount."""

from __future__ import annotations

from arignote.rules.base import Rule, StepInput, StepResult
from arignote.rules.trickle.state import State


def computing_seconds(state: State) -> float:
    """Return the time since the end of the last step, once the devices have made this one."""
    state.weights.wait_for_devices()
    return state.clock() - state.trial_step_ended


def synchronize(rule: Rule, step_input: StepInput) -> StepResult:
    """Keep the workers at the same step, unless slots do so; then it is collective."""
    if rule._slots is not None:
        return step_input.alone()
    result = rule._send_signals(step_input).wait(f"step {rule.steps}")
    rule.recorder.end("sync")
    return result


def end_step(state: State, seconds: float, begun: float) -> None:
    """Count a step that has computed for `seconds`, and again since `begun`."""
    state.trial_step_ended = state.clock()
    state.choice.note_trial_step(seconds + state.trial_step_ended - begun)


def choose(rule: Rule, state: State) -> None:
    """End the trial if the link is free; collective. What is in flight returns to the residuals."""
    if chosen := state.choice.choose(rule.comm):
        state.use_amount(rule, chosen)
    rule.recorder.end("sync")
