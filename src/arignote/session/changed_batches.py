"""Suggest `--shares` as the cause if a script fails on unevenly split batches, or skips them.

Arignote cannot see how a script depends on its batch size, so it can only observe the consequences.
"""

from __future__ import annotations

from arignote.base import control, failure
from arignote.base.log import session_logger
from arignote.config.shares import as_likely_cause

Counts = tuple[int, ...]


class ChangedBatches:
    """Tracks how uneven batch splitting (`--shares`) has changed this worker's batch size."""

    def __init__(self, option: str, rank: int) -> None:
        self._option = option
        self._rank = rank
        self.has_single_sample = False
        """Whether a worker's batch has one sample, which `squeeze` turns into a scalar."""
        self.own_samples = 0
        """This worker's batch size in the latest uneven split; 0 before the first split."""
        self._trained: set[Counts] = set()
        self._skipped: set[Counts] = set()
        """The per-worker sizes of full batches that the script fetched but never trained on."""
        self._warnings: set[str] = set()

    def note_division(self, full: Counts) -> None:
        """Record the per-worker batch sizes that a data loader is about to use."""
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
        """Record that the script has taken a full batch with these per-worker sizes."""
        if len(set(full)) > 1 and full not in self._trained:
            self._skipped.add(full)

    def note_training(self, full: Counts) -> None:
        """Record that the script has trained on a full batch with these per-worker sizes.

        Short batches do not count, because their size may suit the script by chance.
        """
        self._trained.add(full)
        self._skipped.discard(full)

    def forget_training(self) -> None:
        """Forget which batch sizes were trained on, because another module starts training."""
        self._trained.clear()

    def warn_if_nothing_trains(self) -> None:
        """Warn at the end of an epoch if the script has skipped all unevenly split batches.

        A loop that counts its steps would otherwise run forever.
        """
        if self._skipped and not self._trained:
            self.warn(f"so far, {self.last_line()}")

    def last_line(self) -> str:
        """Return a warning about batches that were never trained on, or an empty string."""
        if not self._skipped:
            return ""
        full = min(self._skipped)
        return (
            f"the script has not trained on any of its batches of {full[self._rank]} samples. "
            f"{as_likely_cause(self._option, full)}"
        )

    def warn(self, line: str) -> None:
        """Log a warning once on this worker, since the other workers may not see the problem."""
        if line not in self._warnings:
            self._warnings.add(line)
            session_logger.warning(line)


current: ChangedBatches | None = None
"""The tracker for this process; None until a module trains with `--shares`."""
