"""The options and callbacks through which `attach` or a DDP wrapper configures a session."""

from __future__ import annotations

from dataclasses import dataclass

from arignote.session.optimizer_steps import Step


@dataclass(frozen=True)
class Advice:
    """Fragments of warnings and errors that depend on which API the script uses."""

    start: str
    """The call with which the script has started the session."""
    rule_option: str
    """How the script chooses a rule, with `{}` for its name."""
    mean_of_loss: str
    """How the script averages a number over the workers."""
    sharding: str
    """How the script divides its data among the workers."""
    rank: str
    """How the script gets the worker's rank."""
    without_drift_check: str
    """How the script can disable the check for workers that drift apart."""
    manual_gradients: str = ""
    """What the script must do after it has set `.grad` itself, if anything."""


@dataclass(frozen=True)
class Choices:
    """The session options that differ between `attach` and DDP scripts."""

    advice: Advice
    weighs_gradients: bool
    """Whether gradients can be scaled by batch size or by a loss weight under every rule.

    If false, the session does not hook backward passes for rules that exchange weights, and the
    entry point must call `Session.begin_pass`.
    """
    averages_buffers: bool
    """Whether buffers are averaged with the gradients. If not, the entry point handles them."""
    names_optimizers: bool
    """Whether the script passes its optimizers when the session starts.

    If true, every tensor that they update counts as part of the module, even if it is added later.
    Otherwise the entry point adds optimizers as it finds them, and they may update other tensors.
    """
    checks_drift: bool = True
    """Whether workers that average their gradients compare their weights."""


class EntryPoint:
    """Callbacks that a session invokes during backward passes and optimizer steps.

    The session keeps its entry point alive.
    """

    def on_pass(self) -> None:
        """Handle the start of a backward pass."""

    def on_late_sync(self) -> None:
        """Handle a backward pass that began in `no_sync` but averages its gradients after all."""

    def ignores(self, step: Step) -> bool:
        """Return whether the rule should ignore this call of `optimizer.step()`."""
        return False

    def before_step(self, step: Step) -> None:
        """Handle the start of an optimizer step. Set `step.samples` to weight workers unequally."""

    def before_rule(self, step: Step) -> None:
        """Prepare for the synchronization rule, which runs in this step and may block."""

    def after_update(self, step: Step) -> None:
        """Handle a completed weight update. Only called for rules that exchange weights."""

    def after_step(self, step: Step) -> None:
        """Handle the end of an optimizer step.

        If `step.runs_rule` is true, this should set the sample counts in `step`.
        """

    def after_rule(self) -> None:
        """Handle the end of the rule's step, whether or not the optimizer updated the weights."""
