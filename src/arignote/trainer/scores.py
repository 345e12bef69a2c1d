"""Compute the built-in accuracy metrics from the logits that the module produces in `loss`."""

from __future__ import annotations

import math
import operator
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

from arignote.data.base import Batch, tensors_in

_KEPT_CALLS = 8
"""The number of forward calls to keep besides the last, since a loss may make thousands."""


class _Call(NamedTuple):
    arguments: list[Any]
    outputs: Any


class Scores:
    """Captures the outputs of `module` during `Model.loss`, so that accuracy can be computed.

    Args:
        mixes: whether floating-point targets are class probabilities.

    Attributes:
        outputs: the module's outputs for the inputs of the last batch.
        is_ambiguous: whether the loss called the module several times, but never on those inputs.
    """

    def __init__(self, module: nn.Module, *, mixes: bool) -> None:
        self.outputs: Any = None
        self.is_ambiguous = False
        self._mixes = mixes
        self._ignored: set[int] | None = None
        """The values of `ignore_index` in the loss; None before its first call."""
        calls = self._calls = list[_Call]()

        # Not a method, because a deep copy of the module (such as an EMA) would copy `self` too.
        def keep(called: nn.Module, args: Any, kwargs: Any, outputs: Any) -> None:
            if called is module:
                if len(calls) > _KEPT_CALLS:
                    calls.pop()
                calls.append(_Call([*args, *kwargs.values()], outputs))

        module.register_forward_hook(keep, with_kwargs=True)

    @contextmanager
    def following(self, batch: Batch, *, is_own_loss: bool) -> Iterator[Batch]:
        """Yield the batch to pass to the loss, and store the module's outputs on exit."""
        self._calls.clear()
        if is_own_loss and self._ignored is None and batch.targets.dtype == torch.int64:
            self._ignored = set()
            yield batch._replace(targets=_reporting(batch.targets, self._ignored))
        else:
            yield batch
        self.outputs, self.is_ambiguous = _outputs_for(batch, self._calls)
        self._calls.clear()

    def counted(self, targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor] | None:
        """Return the target classes and a mask of valid targets, or None if no logits match."""
        scores = self._scores()
        if self._mixes and targets.is_floating_point():
            # For a mixed sample, the class with the highest probability counts as correct.
            targets = targets.argmax(dim=-1)
        if scores is None or scores.shape[:-1] != targets.shape or targets.is_floating_point():
            return None
        counts = targets.clamp(0, scores.shape[-1] - 1) == targets
        for ignored in self._ignored or ():
            counts &= targets != ignored
        return targets, counts

    def hits(self, targets: torch.Tensor, counts: torch.Tensor, k: int) -> torch.Tensor | float:
        """Count the targets in the top-k predictions. Return NaN if there are at most k classes."""
        scores = self._scores()
        if scores is None or scores.shape[-1] <= k:
            return float("nan")
        is_hit = scores.detach().topk(k, dim=-1).indices == targets[..., None]
        return (is_hit & counts[..., None] if self._ignored else is_hit).count_nonzero()

    def is_mean_of(self, loss: float, targets: torch.Tensor, counts: torch.Tensor) -> bool:
        """Return whether `loss` equals the mean cross entropy over the targets in mask `counts`."""
        scores = self._scores()
        assert scores is not None
        mean = float(F.cross_entropy(scores[counts].float(), targets[counts]))
        return math.isclose(loss, mean, rel_tol=1e-3) or not counts.any()

    def _scores(self) -> torch.Tensor | None:
        """Return the captured logits, of shape (N, K) or (N, T, K), or None if there are none."""
        scores, shapes = self.outputs, (2, 3)
        if isinstance(scores, Mapping):
            # Skip per-token logits: Hugging Face language models shift labels, but taggers do not.
            scores, shapes = scores.get("logits"), (2, 2)
        fits = isinstance(scores, torch.Tensor) and scores.ndim in shapes
        return scores if fits and not self.is_ambiguous else None


def _outputs_for(batch: Batch, calls: list[_Call]) -> tuple[Any, bool]:
    """Select the outputs of the forward call that received the batch's inputs.

    Also returns whether the choice is ambiguous, because none of several calls received them.
    """
    if len(calls) < 2:
        return calls[0].outputs if calls else None, False
    inputs = tensors_in(batch.inputs)[0]
    # Prefer calls with fewer arguments, since extras such as a mask suggest an auxiliary pass.
    plain_first = sorted(calls, key=lambda call: len(call.arguments))
    # Compare by identity first, because comparing values forces a GPU synchronization.
    for is_same in (operator.is_, _has_values_of):
        for call in plain_first:
            if any(is_same(inputs, given) for given in tensors_in(call.arguments)):
                return call.outputs, False
    return calls[-1].outputs, True


def _has_values_of(inputs: torch.Tensor, given: torch.Tensor) -> bool:
    is_alike = (given.numel(), given.device) == (inputs.numel(), inputs.device)
    return is_alike and torch.equal(given.flatten(), inputs.flatten().to(given.dtype))


def _reporting(targets: torch.Tensor, ignored: set[int]) -> torch.Tensor:
    """Wrap `targets` in a tensor subclass that records the loss's `ignore_index` in `ignored`."""

    class Targets(torch.Tensor):
        @classmethod
        def __torch_function__(
            cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
        ) -> Any:
            if function in (F.cross_entropy, F.nll_loss) and kwargs["ignore_index"] >= 0:
                ignored.add(kwargs["ignore_index"])
            result = super().__torch_function__(function, types, args, kwargs)  # type: ignore[no-untyped-call]
            is_other = isinstance(result, cls) and result.dtype != torch.int64
            return result.as_subclass(torch.Tensor) if is_other else result

    return targets.as_subclass(Targets)
