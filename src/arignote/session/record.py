"""Count a script's backward passes, steps and exchanges to determine whether its rule ever ran.

Each session has a record, and so does the process. The resulting warnings depend on the kind of
script, and are in `no_exchange_warning.py`, `attachment.py`, `drop_in/checks/unused_rule.py` and
`script/unseen_updates.py`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

Verdict = Literal[
    "ran", "idle", "no exchange", "unseen updates", "no group", "no wrapper", "wrapper not called"
]


@dataclass
class Record:
    """Counts of the backward passes, steps and exchanges of a module or process.

    Loading a checkpoint does not change them.
    """

    passes: int = 0
    """DDP's synchronizing backward passes; for a module, those since its last step."""
    most_passes: int = 1
    """The largest number of backward passes in one step."""
    steps: float = 0
    """The number of steps of all optimizers together."""
    rule_steps: int = 0
    """The number of steps of the rule, with or without an optimizer update."""
    has_exchanged: bool = False
    checksums: set[int] = field(default_factory=set)
    """The weight checksums seen since the last step."""
    needs_wrapper: bool = False
    """Whether this is a process whose rule can only start in a DDP wrapper."""
    rank: int | None = None
    """With `needs_wrapper`, the rank once the script has created a process group; else None."""
    has_wrapper: bool = False
    is_taken_over: bool = False
    """Whether a backward pass has gone through a DDP wrapper whose rule is fully set up."""
    has_failed: bool = False
    """Whether the script has called `sys.exit` with an error since it joined the run."""
    has_warned: bool = False
    has_named_same_batches: bool = False
    recorded: dict[str, Any] = field(default_factory=dict)
    """The last `step` event before the switch to `trickle`; the first session continues from it."""


of_process = Record()


def verdict(record: Record, loads: int = 0) -> Verdict:
    """Classify whether the synchronization rule ran and, if it did not, why.

    The first `loads` changes of the weights are attributed to checkpoint loading, not to updates.
    """
    if len(record.checksums) - 1 > loads:
        return "unseen updates"
    if record.is_taken_over or (record.has_exchanged and not record.needs_wrapper):
        return "ran"
    if record.needs_wrapper and record.rank is not None and not record.has_wrapper:
        return "no wrapper"
    # An evaluation may need gradients too, as for saliency maps, but changes no weight.
    if record.passes or not record.steps:
        return "idle"
    if not record.needs_wrapper:
        return "no exchange"
    return "wrapper not called" if record.has_wrapper else "no group"
