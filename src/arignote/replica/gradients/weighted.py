"""Weight losses correctly when batches average over different numbers of items, such as tokens.

    g = d/dx [ sum_ik c_ik L_ik / sum_ik c_ik ]  +  sum_k mean_i p_ik

    L_ik  the mean loss of worker i in backward pass k of a step       Term.value
    c_ik  the number of items that it averages                         Term.count
    p_ik  the gradient of all other terms of that pass, such as a penalty

The total count is only known after the last backward pass. Until then, `.grad` holds the gradient
of the passes so far, divided by D, the mean count per worker so far. When a pass changes D to D',
only the weighted part of `.grad` must be rescaled. With P the sum of the p so far and r = D / D':

    .grad <- r .grad + (1 - r) P
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.comm.base import Communicator

IGNORE_INDEX = -100
"""The target that torch's losses skip by default."""
COUNTS = "the counts of weighted losses"
"""The name of the all-reduce of the counts, for error messages."""
_FIRST_STEPS = 3
"""After this many steps, we assume that we know how many backward passes a step has."""


@dataclass(eq=False)
class Term:
    """A loss passed to `weighted()`, with its item count and the scale factor for its gradient."""

    count: float
    value: torch.Tensor
    factor: float = 1.0
    """The factor by which backward multiplies the gradient. It is set once all counts are known."""
    slope: torch.Tensor | float = 0.0
    """The derivative of the whole loss with respect to this term, in the last backward pass."""
    has_others: bool = True
    """Whether its backward pass may have terms that are not weighted."""
    node: Callable[[], Any] = lambda: None
    """A weak reference to its node in the graph."""
    on_backward: Callable[[Term, torch.Tensor], None] | None = None
    """A callback that gets the term and its loss before `factor` is read."""


_waiting: weakref.WeakSet[Term] = weakref.WeakSet()
"""The weighted losses from user scripts that a backward pass may still reach."""


class _Weigh(torch.autograd.Function):
    """Pass the loss on unchanged, and multiply its gradient by a factor that is set later."""

    @staticmethod
    def forward(context: Any, loss: torch.Tensor, term: Term) -> torch.Tensor:
        context.term = term
        term.node = weakref.ref(context)
        context.save_for_backward(loss)
        return term.value.clone()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, None]:
        term: Term = context.term
        term.slope = gradient.detach()
        if term.on_backward is not None:
            term.on_backward(term, *context.saved_tensors)
        # With a count of 0 the loss may be 0/0, and even a gradient of zeros would become NaN.
        if not term.count:
            return None, None
        return gradient * term.factor, None


def weigh(loss: Any, count: Any) -> tuple[torch.Tensor, Term]:
    """Wrap `loss` so that its gradient can be scaled later, and return it with its `Term`.

    The returned tensor has the value of `loss`, or 0 if `count` is 0.

    Raises:
        UserError: `loss` or `count` is not a single number, or `count` is negative.
    """
    if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
        got = type(loss).__name__
        if hasattr(loss, "shape"):
            got = f"shape {tuple(loss.shape)}"
        raise UserError(
            f"weighted() expects the loss to be a tensor with one element, but got {got}. Pass "
            "the mean loss of the batch."
        )
    try:
        number = float(count.detach() if isinstance(count, torch.Tensor) else count)
    except TypeError, ValueError, RuntimeError:
        # The check below reports this together with the other bad counts.
        number = math.nan
    if not 0 <= number < math.inf:
        shape = tuple(getattr(count, "shape", ()))
        got = f"shape {shape}" if shape else f"{count}"
        raise UserError(
            "weighted() expects the count to be a single non-negative number, such as (targets "
            f"!= -100).sum(), but got {got}"
        )
    # A mean over no items is NaN, which must not reach the script's sums.
    value = loss.detach() if number else torch.zeros_like(loss)
    term = Term(number, value)
    # The clone keeps our node from being the root of a backward pass, which `will_run` misses.
    return _Weigh.apply(loss, term).clone(), term


def set_factors(terms: Iterable[Term], counts: float, rows: float, own_rows: float) -> None:
    """Set each loss term's gradient scale according to its fraction of the total item count.

    The scale compensates for the gradient average, which weights workers by their samples.

    Args:
        counts, rows: the counts and the samples of all workers, both as sums or both as means.
        own_rows: the samples of this worker.
    """
    for term in terms:
        if not own_rows:
            # A worker without samples only repeats another worker's batch.
            term.count = 0.0
        if term.count:
            term.factor = term.count / counts * rows / own_rows
        else:
            term.factor = 0.0


def padding_warning(remedy: str, skipped: int = IGNORE_INDEX) -> str:
    """Return the warning shown when targets are padded but the loss is not weighted by count."""
    return (
        f"the targets contain the ignore index {skipped}, so each worker averages its loss over a "
        "different number of targets. To get the same gradient as single-process training, "
        f"{remedy}"
    )


def is_padded(tensors: Iterable[Any]) -> bool:
    """Return whether one of `tensors` looks like targets that are padded with `IGNORE_INDEX`."""
    return any(
        isinstance(tensor, torch.Tensor)
        and tensor.dtype == torch.int64
        and tensor.layout == torch.strided
        and tensor.numel() > 0
        and int(tensor.min()) == IGNORE_INDEX
        for tensor in tensors
    )


def mark_other_terms(roots: Any) -> None:
    """Mark each weighted loss under `roots` with whether the graph also has unweighted losses."""
    if not _waiting:
        return
    if not isinstance(roots, Sequence):
        roots = [roots]
    waiting = [getattr(root, "grad_fn", None) or root for root in roots]
    seen = set()
    terms = []
    has_others = False
    while waiting:
        node = waiting.pop()
        if internals.function_of(node) is _Weigh:
            terms.append(node.term)
        elif hasattr(node, "variable") or not hasattr(node, "next_functions"):
            # The search has reached a leaf without passing a weighted term.
            has_others = True
        elif node not in seen:
            seen.add(node)
            waiting += (following for following, _ in node.next_functions if following is not None)
    for term in terms:
        term.has_others = has_others


class WeightedSum:
    """Tracks the count-weighted losses of one training step across all of its backward passes.

    Args:
        reaches_others: returns whether the running pass reaches another attached module.
    """

    def __init__(self, reaches_others: Callable[[], bool]) -> None:
        self._reaches_others = reaches_others
        self._alive: weakref.WeakSet[Term] = weakref.WeakSet()
        self._counted: weakref.WeakSet[Term] = weakref.WeakSet()
        self._steps = 0
        self._passes = 0
        """The number of backward passes with weighted losses in this step."""
        self._most_passes = 0
        """The largest number of such passes that a step has had."""
        self._parameters: Sequence[torch.Tensor] = ()
        self._share = 1.0
        self._splits = False
        """Whether the running pass computes the gradient of its weighted terms separately."""
        self.notes_others = False
        """Whether to add this pass's gradients to the sum of unweighted gradients (P)."""
        self.is_used = False
        self.terms: list[Term] = []
        """The terms of the running backward pass."""
        self.reset()

    def reset(self) -> None:
        """Reset the tracked losses and counts for a new training step."""
        if self._passes:
            self._steps = self._steps + 1
            self._most_passes = max(self._most_passes, self._passes)
        self._passes = 0
        self._divisor = 0.0
        self._is_agreed = True
        self._others: dict[torch.Tensor, torch.Tensor] | None = {}
        """P for each parameter, or None if a pass had other terms that were not separated."""
        self._cannot_run_twice = False
        self._watched_parameter: tuple[torch.Tensor, bool] | None = None
        """A parameter that had a gradient after the last pass, and whether that was not zero."""
        self._counted.clear()
        self._values: list[tuple[torch.Tensor, float]] = []
        """For each term of this step, its contribution to the script's loss and its weight."""

    def add(self, term: Term) -> None:
        """Register a weighted loss term for an upcoming backward pass."""
        self.is_used = True
        self._alive.add(term)
        _waiting.add(term)

    def begin_pass(
        self,
        parameters: Sequence[torch.Tensor],
        comm: Communicator | None,
        share: float | None,
        *,
        more_follow: bool,
    ) -> None:
        """Set the scale of each weighted loss before the backward pass accumulates any gradient.

        Args:
            comm: pass it if gradients are combined across workers during or after this pass. All
                ranks must then call this.
            share: the loss weight by which the caller multiplies each gradient; None means 1.
            more_follow: whether the step is known to have another pass.

        Raises:
            UserError: the gradients of the earlier passes cannot be rescaled.
        """
        if self._passes and self._were_cleared():
            self.reset()
        self.terms = [term for term in self._alive if internals.will_run(term.node())]
        is_mixed = not self.terms or any(term.has_others for term in self.terms)
        self._parameters = parameters
        self._share = 1.0 if share is None else share
        new = [term for term in self.terms if term not in self._counted]
        if new:
            self._count_pass(new)
        self.agree(comm, math.fsum(term.count for term in new))
        set_factors(self.terms, self._divisor, 1.0, self._share)
        # Separating the terms of a pass costs a second backward pass, which the last pass can skip.
        may_go_on = more_follow or self._steps < _FIRST_STEPS or self._passes < self._most_passes
        self._splits = bool(self.terms) and is_mixed and may_go_on
        if self.terms and is_mixed and not may_go_on:
            self._others = None
        self.notes_others = self._passes > 0 and is_mixed

    def agree(self, comm: Communicator | None, count: float = 0.0) -> None:
        """Add `count` to the loss normalizer, and average the normalizer across workers.

        If `comm` is given, all ranks must call this.
        """
        divisor = self._divisor + count
        if comm is not None and not self._is_agreed:
            divisor = float(comm.allreduce_scalars([divisor], COUNTS)[0]) / comm.size
            self._is_agreed = True
        # The gradients so far were divided by the old divisor, unless this is the first pass.
        if self._divisor not in (0, divisor):
            self._rescale(self._divisor / divisor)
        self._divisor = divisor

    def _count_pass(self, terms: list[Term]) -> None:
        if not self._passes:
            # Whatever `.grad` holds before the first weighted pass comes from other terms.
            self._others = {
                parameter: parameter.grad.detach().clone()
                for parameter in self._parameters
                if parameter.grad is not None and _is_nonzero(parameter.grad)
            }
        elif self._reaches_others():
            raise UserError(
                "weighted losses cannot be accumulated across two modules that were attached "
                "separately. Attach them together with arignote.attach(nn.ModuleList([first, "
                "second]), ...)"
            )
        self._passes = self._passes + 1
        self._is_agreed = False
        for term in terms:
            self._counted.add(term)
            if not self._share:
                term.count = 0.0  # This worker only repeats another worker's batch.

    def _rescale(self, ratio: float) -> None:
        """Rescale the count-weighted part of the accumulated gradients by `ratio`."""
        if self._others is None and self._cannot_run_twice:
            raise UserError(
                "accumulating a weighted loss together with other loss terms requires a second "
                "backward pass, which compiled models and reentrant activation checkpointing do "
                "not support. Call backward() separately for the other terms, or use "
                "checkpoint(use_reentrant=False)."
            )
        if self._others is None:
            raise UserError(
                "backward() was called again after a backward pass that combined a weighted loss "
                "with other loss terms, so the gradients cannot be weighted correctly. Run every "
                "backward pass of a step except the last inside replica.no_sync(), or call "
                "backward() separately for the other terms."
            )
        for parameter in self._parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(ratio)
                if parameter in self._others:
                    parameter.grad.add_(self._others[parameter], alpha=1 - ratio)
        self._values = [(value, factor * ratio) for value, factor in self._values]

    def reached(self, term: Term, loss: torch.Tensor) -> None:
        """Record that backward reached `term`, and compute its gradient separately if needed."""
        self._values.append((term.value * term.slope, term.factor * self._share))
        if not self._splits or self._others is None:
            return
        trained = [parameter for parameter in self._parameters if parameter.requires_grad]
        # This pass must match the running pass, including collectives such as in batch norm. The
        # loss weight is therefore applied afterward, and a count of 0 sends no NaN to other
        # workers.
        with torch.enable_grad():
            alone = _Weigh.apply(loss, Term(term.count, term.value, term.factor))
        slope = torch.as_tensor(term.slope)
        try:
            found = torch.autograd.grad(alone, trained, slope, retain_graph=True, allow_unused=True)
        except RuntimeError:
            # Compiled graphs and reentrant checkpoints cannot run twice. That only matters if
            # another pass follows, and `_rescale` reports it then.
            self._others = None
            self._cannot_run_twice = True
            return
        # The running pass adds its whole gradient to P, so the weighted part is subtracted here.
        for parameter, gradient in zip(trained, found, strict=True):
            if gradient is not None and self._share:
                self.note(parameter, gradient * -self._share)

    def note(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        """Add `gradient` to the running sum of unweighted gradients, if that sum is tracked."""
        if not self.notes_others or self._others is None:
            return
        new = gradient.detach()
        old = self._others.get(parameter)
        if old is None:
            self._others[parameter] = new.clone()
        elif old.is_sparse:
            # Torch can add a sparse tensor to a dense one, but not the other way around.
            self._others[parameter] = new + old
        else:
            self._others[parameter] = old + new

    def end_pass(self, zeroed: Iterable[torch.Tensor]) -> None:
        """Finish the backward pass, and pick a parameter to watch for a later `zero_grad()`."""
        self.terms = []
        self.notes_others = False
        if self._passes:
            # The smallest gradient is the cheapest to check again before the next pass.
            having = sorted((p for p in zeroed if p.grad is not None), key=torch.numel)
            nonzero = next((p for p in having if _is_nonzero(p.grad)), None)
            if nonzero is not None:
                self._watched_parameter = (nonzero, True)
            elif having:
                self._watched_parameter = (having[0], False)

    def _were_cleared(self) -> bool:
        """Return whether the script has cleared the gradients since the last backward pass."""
        if self._watched_parameter is None:
            return False
        parameter, was_nonzero = self._watched_parameter
        return parameter.grad is None or (was_nonzero and not _is_nonzero(parameter.grad))

    def part_of(self, loss: float, share: float) -> float:
        """Return this worker's contribution to the global loss, with count weighting applied."""
        plain = loss - sum(float(value) for value, _ in self._values)
        weighted = sum(float(value) * factor for value, factor in self._values if factor)
        # The loss of a worker without a batch of its own may be NaN, and 0 * NaN is NaN.
        plain_part = plain * share if share else 0.0
        return plain_part + weighted


def _is_nonzero(gradient: torch.Tensor | None) -> bool:
    if gradient is None:
        return False
    if gradient.is_sparse:
        _, gradient = internals.sparse_parts(gradient)
    return bool(gradient.count_nonzero())
