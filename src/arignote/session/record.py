"""What a script has done, and the verdict on whether its rule ran.

Each session has a record, and so has the process. The advice depends on the kind of script, and is
in `alone.py`, `attachment.py`, `unchanged/checks/unused.py` and `script/unseen.py`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

Verdict = Literal[
    "ran", "idle", "no exchange", "unseen updates", "no group", "no wrapper", "wrapper not called"
]


@dataclass
class Record:
    """The passes, steps and exchanges of a module or a process. No checkpoint changes them."""

    passes: int = 0
    """DDP's synchronizing backward passes; for a module, those since its last step."""
    most_passes: int = 1
    """The most passes that a step has had."""
    steps: float = 0
    """Those of all optimizers together."""
    rule_steps: int = 0
    """Those of the rule, with an update or without."""
    has_exchanged: bool = False
    checksums: set[int] = field(default_factory=set)
    """Those of the weights that were seen since the last step."""
    needs_wrapper: bool = False
    """Whether this is a process whose rule can only start in a DDP wrapper."""
    rank: int | None = None
    """None until such a process has created a process group."""
    has_wrapper: bool = False
    is_taken_over: bool = False
    """Whether a pass has gone through a wrapper whose rule has all that it needs."""
    has_warned: bool = False
    has_named_same_batches: bool = False
    recorded: dict[str, Any] = field(default_factory=dict)
    """The last event `step` before a hand-over, from which the first session counts on."""


of_process = Record()


def verdict(record: Record, loads: int = 0) -> Verdict:
    """Return whether the rule ran, or why not; `loads` changes of the weights are no updates."""
    if len(record.checksums) - 1 > loads:
        return "unseen updates"
    if record.is_taken_over or (record.has_exchanged and not record.needs_wrapper):
        return "ran"
    if record.rank is not None and not record.has_wrapper:
        return "no wrapper"
    # An evaluation may need gradients too, as for saliency maps, but changes no weight.
    if record.passes or not record.steps:
        return "idle"
    if not record.needs_wrapper:
        return "no exchange"
    return "wrapper not called" if record.has_wrapper else "no group"
