"""Say once, and early, if a script trains without DDP, so that its rule does nothing.

A script that wraps its model and only evaluates it is fine.
"""

from __future__ import annotations

import atexit
import os
import sys
from dataclasses import dataclass

from arignote.base import control
from arignote.ddp.refusals import has_our_launcher, rule_option
from arignote.session import alone

_STEPS = 5
"""A script may make a few steps before it wraps its model, for example to try a batch size."""


@dataclass
class _Seen:
    """What this process has done so far."""

    rank: int | None = None
    """None until it has created a process group."""
    has_wrapped: bool = False
    has_trained: bool = False
    """Whether a synchronizing backward pass has gone through a wrapper."""
    has_passes: bool = False
    """Whether such a pass has gone through a wrapper that has no optimizer, or none yet."""
    has_unseen_update: bool = False
    """Whether the weights of that wrapper have changed, which `steps.py` reports."""
    steps: int = 0
    has_warned: bool = False


_seen = _Seen()


def watch() -> None:
    """Begin to watch this process."""
    alone.note_exchange()  # Its advice is for scripts that have no rule.
    atexit.register(_at_exit, os.getpid())


def note_group(rank: int) -> None:
    """The script creates a process group."""
    _seen.rank = rank


def note_wrapper() -> None:
    """The script has wrapped a module."""
    _seen.has_wrapped = True


def note_training() -> None:
    """A wrapped module trains with the rule."""
    if not _seen.has_trained:
        _seen.has_trained = True
        control.mark(control.TAKEN_OVER)


def note_pass_without_optimizer() -> None:
    """A backward pass has gone through a wrapper whose rule cannot run yet."""
    _seen.has_passes = True


def note_unseen_update() -> None:
    """The weights of a wrapped module have changed without its rule."""
    _seen.has_unseen_update = True


def note_step() -> None:
    """An optimizer makes a step."""
    _seen.steps += 1
    if _seen.steps == _STEPS and not _seen.has_trained:
        _warn()


def _at_exit(pid: int) -> None:
    has_failed = hasattr(sys, "last_value")
    if os.getpid() != pid or has_failed or _seen.has_trained:
        return
    only_evaluates = not _seen.has_unseen_update if _seen.has_passes else not _seen.steps
    if _seen.has_wrapped and only_evaluates:
        control.mark(control.TAKEN_OVER)  # There was nothing to train.
    elif not has_our_launcher() and (_seen.steps or _seen.rank is not None):
        # Our launcher says so itself. Other processes, such as torchrun, only import torch.
        _warn()


def _warn() -> None:
    rank = _seen.rank
    if rank is None:
        rank = int(os.environ.get("RANK") or control.own_rank())
    if rank > 0 or _seen.has_warned or _seen.has_passes:
        return
    _seen.has_warned = True
    if _seen.has_wrapped:
        cause = (
            "no synchronizing backward pass has gone through its DistributedDataParallel wrapper: "
            "call the wrapper, not its module"
        )
    elif _seen.rank is not None:
        cause = "has wrapped no module in DistributedDataParallel: wrap the model"
    else:
        cause = (
            "has created no process group, so each worker trains alone: call init_process_group "
            "and wrap the model in DistributedDataParallel, or tell the framework to use DDP on "
            "several devices"
        )
    subject = "the script makes optimizer steps, but" if _seen.has_wrapped else "the script"
    sys.stderr.write(f"arignote: {rule_option()} has had no effect so far: {subject} {cause}\n")
