"""What an entry point gives to a session: its choices, and what it does at a pass and a step."""

from __future__ import annotations

from dataclasses import dataclass

from arignote.session.optimizer_steps import Step


@dataclass(frozen=True)
class Advice:
    """The parts of messages that depend on how the script was written."""

    start: str
    """The call with which the script has started the session."""
    rule_option: str
    """How the script chooses a rule, with `{}` for its name."""
    mean_of_loss: str
    """How it averages a number over the workers."""
    sharding: str
    """How it divides its data among the workers."""
    rank: str
    """How it gets the worker's rank."""
    without_drift_check: str
    """How it can run although the workers drift apart."""
    manual_gradients: str = ""
    """What it must do after it has set `.grad` itself, if anything."""


@dataclass(frozen=True)
class Choices:
    """What differs between the entry points."""

    advice: Advice
    weighs_gradients: bool
    """Whether a gradient may get a weight, by its batch or its loss, under any rule.

    If not, a rule that exchanges weights leaves the backward passes alone, and the entry point
    calls `Session.begin_pass` itself.
    """
    averages_buffers: bool
    """Whether buffers are averaged with the gradients. If not, the entry point handles them."""
    names_optimizers: bool
    """Whether the script names the optimizers at the start.

    All tensors that they update then belong to the module, also those that are added later.
    Otherwise the entry point adds optimizers as it finds them, and they may update other tensors.
    """
    checks_drift: bool = True
    """Whether workers that average their gradients compare their weights."""


class EntryPoint:
    """A session calls these methods. It keeps its entry point alive."""

    def on_pass(self) -> None:
        """A backward pass begins."""

    def on_late_sync(self) -> None:
        """A pass that began within `no_sync` ends, and will average its gradients after all."""

    def ignores(self, step: Step) -> bool:
        """Return whether this call of `optimizer.step()` is of no concern to the rule."""
        return False

    def before_step(self, step: Step) -> None:
        """An optimizer's step begins; set `step.samples` unless all workers weigh alike."""

    def before_rule(self, step: Step) -> None:
        """The rule will run in this step, and may wait for other workers from now on."""

    def after_update(self, step: Step) -> None:
        """An optimizer has changed the weights, which the rule exchanges."""

    def after_step(self, step: Step) -> None:
        """An optimizer's step has ended; with `step.runs_rule`, set the samples to report."""

    def after_rule(self) -> None:
        """The rule has run, in an optimizer's step or in `Session.step_without_update`."""
