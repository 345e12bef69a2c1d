"""Warn early if the selected synchronization rule is not being applied to the script's model.

The evidence is kept in `session/record.py`. A script that wraps its model and only evaluates it
gets no warning.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from torch import nn
from torch.nn.parameter import is_lazy

from arignote.base import control, env_vars, wording
from arignote.base.rule_names import has_our_launcher, rule_option
from arignote.comm.waiting import say
from arignote.drop_in.checks.own_exchange import own_exchange
from arignote.drop_in.unsupported import equal_weights_rule, refuse
from arignote.session import no_exchange_warning
from arignote.session.record import Verdict, of_process, verdict

if TYPE_CHECKING:
    from arignote.session.session import Session

# These three thresholds are heuristics, tested in tests/drop_in/ddp/test_unused.py.
_STEPS = 5
"""A script may make a few steps before it wraps its model, for example to try a batch size."""
_LOADS = 2
"""If the weights change more often between two steps, the script updates them in some other way."""
_PASSES_WITHOUT_OPTIMIZER = 256
"""After this many backward passes without an optimizer, a rule that needs one stops the run."""
_CAUSES: dict[Verdict, Callable[[], str]] = {
    "wrapper not called": lambda: wording.WRAPPER_NOT_CALLED,
    "no wrapper": lambda: wording.NO_WRAPPER,
    "no group": no_exchange_warning.why_no_group,
}


def note_training() -> None:
    """Record that a wrapped module is being trained with the rule, and tell the launcher."""
    if not of_process.is_taken_over:
        of_process.is_taken_over = True
        control.mark(control.TAKEN_OVER)


def note_step() -> None:
    """Count an optimizer step, and warn after a few steps if the rule is still unused."""
    of_process.steps += 1
    if of_process.steps == 1:
        control.mark(control.STEPPED)
    elif of_process.steps == _STEPS:
        _warn()


def at_exit() -> None:
    """After the script ends successfully, report whether the rule was ever used."""
    if not of_process.is_taken_over:
        own_exchange.at_exit()
    if of_process.has_wrapper and verdict(of_process) == "idle":
        control.mark(control.TAKEN_OVER)  # There was nothing to train.
    elif not has_our_launcher():  # Arignote's launcher prints its own warning.
        _warn()


def _warn() -> None:
    cause = _CAUSES.get(verdict(of_process))
    if cause is None or of_process.has_warned:
        return
    of_process.has_warned = True
    rank = of_process.rank
    if rank is None:
        rank = int(os.environ.get("RANK") or env_vars.own_rank())
    if rank <= 0:
        say(wording.alone(cause(), rule_option()))


def look_for_unseen_updates(session: Session) -> None:
    """Warn or stop if the weights change without an optimizer step, so the rule never runs."""
    record = session.record
    if not session.optimizers and verdict(record) == "unseen updates":
        of_process.checksums |= record.checksums
        if record.passes >= _PASSES_WITHOUT_OPTIMIZER:
            feature = (
                f"manual weight updates, because {session.name} runs in the step() of a "
                "torch.optim.Optimizer"
            )
            refuse(feature, f"Use {equal_weights_rule()} instead.")
    # Skip the check until the script has accumulated as many passes as in its longest step.
    if record.passes < record.most_passes or record.has_warned:
        return
    record.checksums.add(session.checksum())
    if verdict(record, _LOADS) == "unseen updates":
        record.has_warned = True
        session.warn(
            f"the script updates the weights of {type(session.module).__name__} without calling "
            f"step() on a torch.optim.Optimizer that holds them, so {session.name} never runs and "
            f"each worker trains separately. Use such an optimizer, or use {equal_weights_rule()} "
            "instead."
        )


def mention_rules(module: nn.Module) -> None:
    """Suggest `--rule` on worker 0 when a multi-node run without a rule first uses DDP."""
    is_worker = os.environ.get("ARIGNOTE_STARTED") == str(os.getpid())
    workers = os.environ.get("WORLD_SIZE", "1")
    if not is_worker or os.environ.get("RANK") != "0" or workers == "1" or of_process.has_wrapper:
        return
    of_process.has_wrapper = True
    # The script's own backend cannot be timed, so report the size of the gradients instead.
    trained = (p for p in module.parameters() if p.requires_grad and not is_lazy(p))
    megabytes = sum(p.numel() * p.element_size() for p in trained) / 1e6
    if megabytes >= 1 and os.environ.get("LOCAL_WORLD_SIZE") != workers:
        say(wording.rule_may_help(megabytes))
