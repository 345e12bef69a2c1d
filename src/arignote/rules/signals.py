"""The small all-reduce that shares sample counts, losses and control flags between workers.

Through this all-reduce, all workers learn at the same step about a NaN loss, a stop request, or a
worker that has left its training loop.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from arignote.base.errors import NotANumberError, UserError
from arignote.comm.base import Communicator
from arignote.exchange.base import weight_of

_CHECKS = 12
"""The number of elements reserved for `StepInput.checks`. The all-reduce must have a fixed size."""


@dataclass(frozen=True)
class StepInput:
    """One worker's input to a rule's step: its sample count, loss and control flags."""

    samples: float
    """The number of samples in its batch, which weights its gradient. An empty batch has 0."""
    loss: float | None = None
    """The mean loss of the batch, which is checked for NaN, or None if it is unknown."""
    stop: bool = False
    """This worker received a signal to stop."""
    layout: int = 0
    """A fingerprint of the trained parameters, which must match on all workers."""
    incomplete: bool = False
    """Some parameters have no gradient on this worker."""
    probe: int = 0
    """A checksum of the gradient; equal if two workers train on the same batch."""
    checks: Sequence[float] = ()
    """Additional values that the caller wants summed across workers."""
    epoch: int | None = None
    """The number of completed epochs; None in a user's own loop, where it is not known."""
    is_averaged: bool = False
    """Whether the caller runs `Rule.average_gradients` separately from `Rule.step`."""

    @property
    def is_nan(self) -> bool:
        """Whether the loss is known, and NaN or infinite."""
        return self.loss is not None and not math.isfinite(self.loss)

    def alone(self) -> StepResult:
        """Return the result of a step in which this worker did not synchronize with the others."""
        loss = math.nan if self.loss is None else self.loss
        return StepResult(self.samples, None, loss, stop=False)


@dataclass(frozen=True)
class StepResult:
    """The outcome of a rule's step: the sample count, the mean loss and whether to stop.

    If the workers synchronized in this step, it covers all of them; otherwise this worker alone.
    """

    samples: float
    """The number of samples in the step."""
    weight: float | None
    """This worker's samples divided by their mean over the workers, or None if all are equal."""
    loss: float
    """The mean loss over the samples, or NaN if it is unknown."""
    stop: bool
    """All workers stop after this step, because one of them received a signal."""
    incomplete: bool = False
    """Some worker had no gradient for some parameters."""
    same_gradient: bool = False
    """`StepInput.probe` was the same on all workers."""
    checks: Sequence[float] = ()
    """The sums of `StepInput.checks`, followed by zeros."""


class _Fields(NamedTuple):
    """The values summed in the all-reduce. The squares reveal whether all workers' values match."""

    samples: float
    samples_squared: float
    samples_with_loss: float
    loss: float
    stop: float
    nan: float
    leaving: float
    incomplete: float
    layout: float
    layout_squared: float
    probe: float
    probe_squared: float


class Signals:
    """Starts a non-blocking all-reduce of a step's control flags; `wait` returns the result.

    Args:
        leaving: whether this worker has finished training. It joins the same all-reduce as a
            regular step, so that the call matches even if other workers are still training.
    """

    def __init__(
        self, comm: Communicator, own: StepInput, *, stop_on_nan: bool = True, leaving: bool = False
    ) -> None:
        self._comm = comm
        self._own = own
        self._stop_on_nan = stop_on_nan
        self._leaving = leaving
        samples_with_loss = 0.0
        total_loss = 0.0
        # The loss of an empty batch may be NaN, which must not reach the sum.
        if own.loss is not None and own.samples:
            samples_with_loss = own.samples
            total_loss = own.loss * own.samples
        fields = _Fields(
            samples=own.samples,
            samples_squared=own.samples**2,
            samples_with_loss=samples_with_loss,
            loss=total_loss,
            stop=own.stop,
            nan=own.is_nan,
            leaving=leaving,
            incomplete=own.incomplete,
            layout=own.layout,
            layout_squared=own.layout**2,
            probe=own.probe,
            probe_squared=own.probe**2,
        )
        padding = [0.0] * (_CHECKS - len(own.checks))
        self.request = comm.iallreduce_scalars([*fields, *own.checks, *padding])

    def wait(self, what: str) -> StepResult:
        """Wait for the all-reduce and return the combined result. `what` is used in errors."""
        comm = self._comm
        workers = comm.size
        waits_for = "the end of the training loop" if self._leaving else what
        numbers = self.request.wait(waits_for).tolist()
        sums = _Fields(*numbers[:-_CHECKS])
        if 0 < sums.leaving < workers:
            raise UserError(
                f"{sums.leaving:.0f} of {workers} workers left the training loop while the others "
                f"are still at {what}. Make sure that every worker gets the same number of "
                "batches, and that no worker uses a constant as its loss."
            )
        if sums.nan and self._stop_on_nan:
            # The sum does not tell which workers have the NaN.
            flags = comm.allgather_object(self._own.is_nan, what)
            bad_peers = [peer for peer, flag in zip(comm.peers, flags, strict=True) if flag]
            raise not_a_number(", ".join(f"worker {peer.rank}" for peer in bad_peers), what)
        if not sums.leaving and sums.layout_squared * workers != sums.layout**2:
            raise UserError(
                f"the workers are training different parameters at {what}. Build the same model "
                "on all workers, and freeze or unfreeze the same layers at the same step."
            )
        loss = math.nan
        if sums.samples_with_loss:
            loss = sums.loss / sums.samples_with_loss
        # A worker without a probe sends 0, and zeros do not count as the same gradient.
        same_gradient = sums.probe_squared > 0 and sums.probe_squared * workers == sums.probe**2
        return StepResult(
            sums.samples,
            weight_of(self._own.samples, sums.samples, sums.samples_squared, workers),
            loss,
            stop=sums.stop > 0,
            incomplete=sums.incomplete > 0,
            same_gradient=same_gradient,
            checks=numbers[-_CHECKS:],
        )


def not_a_number(names: str, what: str) -> NotANumberError:
    """Return the error that ends a run whose loss has become NaN or infinite."""
    return NotANumberError(
        f"the loss on {names} is NaN or infinite at {what}, so this step was discarded. Lower the "
        "learning rate, clip the gradients with train.clip_norm, or pass --set "
        "train.on_nan=continue to keep training."
    )
