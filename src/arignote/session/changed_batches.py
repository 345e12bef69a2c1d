"""Name the shares if a script fails after they have changed its batches, or skips those batches.

We cannot see in which ways a script relies on its batch size, only what comes of it.
"""

from __future__ import annotations

from arignote.base import control, failure
from arignote.base.log import session_logger
from arignote.config.shares import as_likely_cause

Counts = tuple[int, ...]


class ChangedBatches:
    """What the shares have done to the batches of this worker."""

    def __init__(self, option: str, rank: int) -> None:
        self._option = option
        self._rank = rank
        self.has_single_sample = False
        """Whether a worker's batch has one sample, which `squeeze` turns into a scalar."""
        self.own_samples = 0
        """Those of the latest full batch that the shares have changed; 0 before the first."""
        self._trained: set[Counts] = set()
        self._skipped: set[Counts] = set()
        """The sizes of the full batches that the script has taken, and never trained on."""
        self._warnings: set[str] = set()

    def note_division(self, full: Counts) -> None:
        """A loader is about to load batches of these sizes."""
        if len(set(full)) == 1:
            return
        if not self.own_samples:
            control.mark(control.DIVIDED)
        self.own_samples = full[self._rank]
        self.has_single_sample = 1 in full
        failure.likely_cause = as_likely_cause(self._option, full)
        if self.own_samples * len(full) > sum(full):
            failure.memory_cause = (
                f"{self._option} increased this worker's batch size to {self.own_samples}, which "
                "needs more memory. Reduce the batch size, or split the batch more evenly."
            )

    def note_batch(self, full: Counts) -> None:
        """The script takes a full batch."""
        if len(set(full)) > 1 and full not in self._trained:
            self._skipped.add(full)

    def note_training(self, full: Counts) -> None:
        """A backward pass follows a full batch. A short one may suit the script by chance."""
        self._trained.add(full)
        self._skipped.discard(full)

    def forget_training(self) -> None:
        """A further module begins to train, perhaps in another loop."""
        self._trained.clear()

    def warn_if_nothing_trains(self) -> None:
        """An epoch has ended. A loop that counts its steps would go on forever."""
        if self._skipped and not self._trained:
            self.warn(f"so far, {self.last_line()}")

    def last_line(self) -> str:
        """Return what to say at the end of a script that has not failed, if anything."""
        if not self._skipped:
            return ""
        full = min(self._skipped)
        return (
            f"the script has not trained on any of its batches of {full[self._rank]} samples. "
            f"{as_likely_cause(self._option, full)}"
        )

    def warn(self, line: str) -> None:
        """Say once what perhaps only this worker can see."""
        if line not in self._warnings:
            self._warnings.add(line)
            session_logger.warning(line)


current: ChangedBatches | None = None
"""None until a module trains with shares."""
