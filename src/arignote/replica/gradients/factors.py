"""Represent a weight's gradient by two low-rank "sufficient factors" instead of a full matrix.

    dW = dY^T X       X: the inputs of a product with W, dY: the gradient of its outputs

Both factors have one row per sample or token, and `products.py` carries them through autograd to
the weight. If other operations also contribute to the gradient, the product is computed and added
as usual. The exception is an embedding tied to the output layer: the embedding's contribution has
few nonzero rows, which are sent along with the factors.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from arignote.base.checksums import checksum_of
from arignote.replica.base import Place
from arignote.replica.gradients import products


class Passes(Protocol):
    """The interface of the object that tracks the backward passes of a module."""

    node_hooks: int
    """The number of hooks that this object registers on a gradient's accumulation node."""

    def running_pass(self) -> tuple[float | None, bool]:
        """Return the current backward pass's loss weight, and whether an exchange follows it."""

    def accumulated(self, parameter: Tensor) -> None:
        """Run the post-accumulate hook, which PyTorch skips for gradients kept as factors."""


class Offer(NamedTuple):
    """A weight's local gradient, stored as low-rank factors plus a checksum of any dense part."""

    rows: Sequence[Tensor] | None
    """The matrices [X, dY], or None if the full gradient must be sent."""
    base: int = 0
    """A checksum of the dense part of the gradient, or 0 if there is none."""
    missing: Sequence[Tensor] = ()
    """The matrices of `rows` whose product is not included in `.grad`."""
    is_blank: bool = False
    """Whether `.grad` is None, so that the weight's bucket view holds nothing from this step."""


_WHOLE = Offer(None)


def accumulator_of(parameter: Tensor) -> Any:
    """Return the `AccumulateGrad` autograd node of `parameter`, even if the parameter is frozen."""
    # PyTorch only exposes the node as the input of another node, so create a view to reach it.
    required = parameter.requires_grad
    with torch.enable_grad():
        view: Any = parameter.requires_grad_(True).view_as(parameter)
    parameter.requires_grad_(required)
    return view.grad_fn.next_functions[0][0]


def layers_of(
    module: nn.Module, places: Iterable[Place], *, by_class: bool = False
) -> tuple[list[Place], list[Place]]:
    """Return the flat-vector locations of the module's weight matrices and embedding tables.

    Args:
        by_class: include only weights used exclusively by `nn.Linear` or embeddings, as in 0.2.0.
    """
    kinds: dict[int, set[str]] = defaultdict(set)
    for layer in module.modules():
        if isinstance(layer, nn.Linear):
            kind = "dense"
        elif isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            kind = "table"
        else:
            kind = ""
        for name, parameter in layer.named_parameters(recurse=False):
            kinds[id(parameter)].add(kind if name == "weight" else "")
        if isinstance(layer, nn.MultiheadAttention):
            # Attention uses this weight itself, without calling the `nn.Linear` that holds it.
            kinds[id(layer.out_proj.weight)].add("")
    matrices = [place for place in places if _is_plain_matrix(place.tensor)]
    if not by_class:
        return matrices, [place for place in matrices if "table" in kinds[id(place.tensor)]]
    return (
        [place for place in matrices if kinds[id(place.tensor)] == {"dense"}],
        [place for place in matrices if kinds[id(place.tensor)] == {"table"}],
    )


def _is_plain_matrix(weight: Tensor) -> bool:
    return (
        type(weight) is nn.Parameter
        and weight.is_cpu
        and weight.dtype in (torch.float32, torch.float64)
        and weight.ndim == 2
        and weight.numel() > 0
        and weight.is_contiguous()
    )


def product(rows: Sequence[Tensor], out: Tensor, *, add: bool = False) -> Tensor:
    """Compute the gradient dY^T X from its factors [X, dY], and write or add it to `out`."""
    matrix = rows[0] if len(rows) == 1 else torch.cat(tuple(rows))
    in_features = out.shape[1]
    x = matrix[:, :in_features]
    dy = matrix[:, in_features:]
    return out.addmm_(dy.t(), x, beta=int(add))


class DenseFactors:
    """Records one weight's gradient as low-rank factors: layer inputs and output gradients.

    Args:
        most_rows: if the factors have more rows than this, the full gradient is computed.
        passes: returns the module's `Passes`, or None once the gradient is no longer exchanged.

    Attributes:
        offer: the gradient of this step, from `seal` until `reset`.
        is_table: whether the exchange also sends the nonzero rows of `.grad`, as for an embedding.
            The offer then contains only the part that is missing from `.grad`.
    """

    def __init__(
        self, weight: Tensor, most_rows: float, passes: Callable[[], Passes | None]
    ) -> None:
        self.weight = weight
        self.most_rows = most_rows
        self._passes = passes
        self.offer: Offer | None = None
        self.is_table = False
        self._skips_hook = False
        """Whether torch has nothing to accumulate, and so skips the post-accumulate hooks."""
        self.deferred: Offer | None = None
        """The gradient that backward has left as factors, until `seal`."""
        self._held: list[Tensor] = []
        """The factors whose product is `.grad`, valid while `.grad` matches `_held_checksum`."""
        self._held_checksum: int | None = None
        self._is_mixed = False
        """Whether `.grad` has a part that `_held` does not describe."""
        self._node = accumulator_of(weight)
        # A strong reference would form a cycle that Python's garbage collector cannot see.
        this = weakref.ref(self)

        def before(gradients: Sequence[Tensor | None]) -> tuple[Tensor | None] | None:
            factors = this()
            return factors._before(gradients[0]) if factors else None

        def after(*_: object) -> None:
            if factors := this():
                factors._after()

        self._hooks = [self._node.register_prehook(before), self._node.register_hook(after)]
        products.recorders[id(weight)] = self

    def close(self) -> None:
        """Remove the hooks, so that PyTorch computes the full gradient again."""
        while self._hooks:
            self._hooks.pop().remove()
        if products.recorders.get(id(self.weight)) is self:
            del products.recorders[id(self.weight)]

    def seal(self) -> Offer:
        """Finalize and return this step's gradient as an `Offer`, once backward is complete."""
        if self.offer is None:
            is_whole = self._is_mixed and self.weight.grad is not None and not self.is_table
            if self.deferred is not None:
                self.offer = self.deferred
            elif is_whole:
                self.offer = _WHOLE
            else:
                self.offer = self._describe_gradient()
            self.deferred = None
            self._held = []
        return self.offer

    def reset(self) -> None:
        """Reset for a new step. Call this outside backward, after the gradient exchange."""
        self.offer = None
        self._is_mixed = False

    def rows_wanted(self) -> float:
        """Return the maximum number of factor rows, or 0 if the full gradient must be computed.

        The full gradient is needed if the user has registered a hook that would otherwise miss it.
        """
        passes = self._passes()
        if passes is None or not self._hooks:
            return 0.0
        # Torch drops the hooks of a node whose parameter moves to another device or dtype.
        before, after = (list(hook.hooks_dict_ref() or ()) for hook in self._hooks)
        runs_first = before[:1] == [self._hooks[0].id]
        has_only_our_hooks = len(before + after) == 2 + passes.node_hooks
        if runs_first and has_only_our_hooks:
            return self.most_rows
        return 0.0

    def _split(self, gradient: Any) -> tuple[list[Tensor], Tensor | None]:
        """Split a gradient into its low-rank factors [X, dY] and a dense remainder, if any."""
        if not products.has_rows(gradient):
            return [], gradient
        # These are copies, because the script may overwrite its inputs before a later pass.
        dtype = self.weight.dtype
        rows = [torch.cat([x.to(dtype), dy.t().to(dtype)], 1) for dy, x in gradient.pairs]
        return rows, gradient.rest

    def _before(self, gradient: Tensor | None) -> tuple[Tensor | None] | None:
        """Pre-accumulation hook that records the factors and returns the gradient to accumulate."""
        passes = self._passes()
        # Torch drops the gradient of a weight that was frozen after forward.
        if gradient is None or not self.weight.requires_grad:
            return None
        new, rest = self._split(gradient)
        has_only_rows = rest is None or (self.is_table and not rest.is_sparse)
        share = None
        is_last = False
        earlier = _WHOLE
        if new and has_only_rows and passes is not None and self.offer is None:
            share, is_last = passes.running_pass()
            earlier = self._describe_gradient()
        rows = list(earlier.rows or ())
        # A worker without a batch of its own has a loss weight of 0, and contributes no rows.
        if share != 0:
            rows += new
        fits_as_rows = earlier.rows is not None and sum(map(len, rows)) <= self.most_rows
        if fits_as_rows and is_last and share != 0:
            # The exchange follows at once, so this worker need not compute the product.
            is_blank = self.weight.grad is None and rest is None
            self.deferred = Offer(rows, earlier.base, new, is_blank)
            self._skips_hook = rest is None
        else:
            # The script may read `.grad` before the exchange, so it must hold the product.
            self._is_mixed = not fits_as_rows or earlier.base != 0 or self.is_table
            self._held = [] if self._is_mixed else rows
            self._held_checksum = None
            if new:
                total = product(new, self.weight.new_empty(self.weight.shape))
                if rest is not None:
                    total.add_(rest)
                rest = total
        if share is not None:
            # The hook that applies the loss weight never sees the factors, so dY is scaled here.
            for matrix in new:
                matrix[:, self.weight.shape[1] :] *= share
        return (rest,)

    def _after(self) -> None:
        passes = self._passes()
        skips_hook = self._skips_hook
        self._skips_hook = False
        if skips_hook and self.deferred is not None and passes is not None:
            passes.accumulated(self.weight)
        elif self._held and self._held_checksum is None and self.weight.grad is not None:
            # The checksum will show whether the script has changed `.grad` since.
            self._held_checksum = checksum_of([self.weight.grad])

    def _describe_gradient(self) -> Offer:
        """Return an `Offer` for the current `.grad`, which the script may have modified."""
        gradient = self.weight.grad
        if gradient is None or self.is_table:
            return Offer([])
        if gradient.is_sparse or gradient.requires_grad:
            return _WHOLE
        if self._held and self._held_checksum in (None, checksum_of([gradient])):
            return Offer(self._held)
        if not gradient.count_nonzero():
            return Offer([])
        # A base of 0 means that there is no rest, so the checksum is made odd.
        return Offer([], checksum_of([gradient]) | 1)
