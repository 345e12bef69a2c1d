"""Keep the gradient of a weight as its factors, instead of computing it.

    dW = dY^T X       X: the inputs of a product with W, dY: the gradient of its outputs

Both have one row for each sample or token. `products.py` brings them to the weight. If the gradient
has other sources too, the product is computed and added, as torch would have done. The exception is
an embedding that is also the head of a model: its own part has few rows, and travels beside them.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from arignote.replica.base import Place, checksum_of
from arignote.replica.gradients import products


class Passes(Protocol):
    """The interface of the object that tracks the backward passes of a module."""

    node_hooks: int
    """The number of hooks that this object registers on a gradient's accumulation node."""

    def running_pass(self) -> tuple[float | None, bool]:
        """Return the factor on this pass's gradients, and whether they are exchanged next."""

    def accumulated(self, parameter: Tensor) -> None:
        """Run the post-accumulate hook, which torch skips for a gradient that stays in factors."""


class Offer(NamedTuple):
    """One worker's gradient of a weight in one step: a base, plus the product of some rows."""

    rows: Sequence[Tensor] | None
    """The matrices [X, dY], or None if the full gradient must be sent."""
    base: int = 0
    """A checksum of the rest of the gradient, or 0 if there is no rest."""
    missing: Sequence[Tensor] = ()
    """The matrices of `rows` whose product is not included in `.grad`."""
    is_blank: bool = False
    """Whether `.grad` is None, in which case the weight's place holds nothing from this step."""


_WHOLE = Offer(None)


def accumulator_of(parameter: Tensor) -> Any:
    """Return the node that accumulates the gradient of `parameter`, even if that is frozen."""
    required = parameter.requires_grad
    with torch.enable_grad():
        view: Any = parameter.requires_grad_(True).view_as(parameter)
    parameter.requires_grad_(required)
    return view.grad_fn.next_functions[0][0]


def layers_of(
    module: nn.Module, places: Iterable[Place], *, by_class: bool = False
) -> tuple[list[Place], list[Place]]:
    """Return the places of the matrices that may be in products, and those of embeddings.

    Args:
        by_class: only weights that `nn.Linear` or an embedding has to itself, as in version 0.2.0.
    """
    kinds: dict[int, set[str]] = defaultdict(set)
    for layer in module.modules():
        is_table = isinstance(layer, nn.Embedding | nn.EmbeddingBag)
        kind = "dense" if isinstance(layer, nn.Linear) else "table" if is_table else ""
        for name, parameter in layer.named_parameters(recurse=False):
            kinds[id(parameter)].add(kind if name == "weight" else "")
        if isinstance(layer, nn.MultiheadAttention):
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
    """Write dY^T X of the matrices [X, dY] to `out`, or add it."""
    matrix, inputs = rows[0] if len(rows) == 1 else torch.cat(tuple(rows)), out.shape[1]
    return out.addmm_(matrix[:, inputs:].t(), matrix[:, :inputs], beta=int(add))


class DenseFactors:
    """Records the factors of one weight's gradient, until `close`.

    Args:
        most_rows: if the factors have more rows than this, the full gradient is computed.
        passes: returns the module's `Passes`, or None once the gradient is no longer exchanged.

    Attributes:
        offer: the gradient of this step, from `seal` until `reset`.
        is_table: whether the exchange also sends the rows of `.grad` that are not zero. The offer
            then has only what `.grad` lacks.
    """

    def __init__(
        self, weight: Tensor, most_rows: float, passes: Callable[[], Passes | None]
    ) -> None:
        self.weight, self.most_rows, self._passes = weight, most_rows, passes
        self.offer: Offer | None = None
        self.is_table = self._skips_hook = False
        self.deferred: Offer | None = None
        """The gradient that backward has left as factors, until `seal`."""
        self._held: list[Tensor] = []
        """The rows whose product is `.grad`, as long as that has the checksum `_held_checksum`."""
        self._held_checksum: int | None = None
        self._is_mixed = False
        self._node = accumulator_of(weight)
        # A strong reference would form a cycle that Python's garbage collector cannot see.
        this = weakref.ref(self)

        def before(gradients: Sequence[Tensor | None]) -> tuple[Tensor | None] | None:
            return one._before(gradients[0]) if (one := this()) else None

        def after(*_: object) -> None:
            if one := this():
                one._after()

        self._hooks = [self._node.register_prehook(before), self._node.register_hook(after)]
        products.recorders[id(weight)] = self

    def close(self) -> None:
        """Let torch compute the gradient again."""
        while self._hooks:
            self._hooks.pop().remove()
        if products.recorders.get(id(self.weight)) is self:
            del products.recorders[id(self.weight)]

    def seal(self) -> Offer:
        """Set `offer`; call this when the gradient of a step is complete."""
        if self.offer is None:
            is_whole = self._is_mixed and self.weight.grad is not None and not self.is_table
            self.offer = self.deferred or (_WHOLE if is_whole else self._describe_gradient())
            self.deferred, self._held = None, []
        return self.offer

    def reset(self) -> None:
        """Begin a new step, when no backward pass is running and the offer has been exchanged."""
        self.offer, self._is_mixed = None, False

    def rows_wanted(self) -> float:
        """See `products.Recorder`; none if a hook of the user's would miss the gradient."""
        passes = self._passes()
        if passes is None or not self._hooks:
            return 0.0
        # Torch drops the hooks of a node whose parameter moves to another device or dtype.
        before, after = (list(hook.hooks_dict_ref() or ()) for hook in self._hooks)
        ours = before[:1] == [self._hooks[0].id] and len(before + after) == 2 + passes.node_hooks
        return self.most_rows if ours else 0.0

    def _split(self, gradient: Any) -> tuple[list[Tensor], Tensor | None]:
        """Return the matrices [X, dY] of a gradient, and its other part."""
        if not products.has_rows(gradient):
            return [], gradient
        # These are copies, because the script may overwrite its inputs before a later pass.
        dtype = self.weight.dtype
        rows = [torch.cat([x.to(dtype), dy.t().to(dtype)], 1) for dy, x in gradient.pairs]
        return rows, gradient.rest

    def _before(self, gradient: Tensor | None) -> tuple[Tensor | None] | None:
        """Return what torch is to accumulate, now that all uses of the weight have run."""
        passes = self._passes()
        # Torch drops the gradient of a weight that was frozen after forward.
        if gradient is None or not self.weight.requires_grad:
            return None
        new, rest = self._split(gradient)
        has_only_rows = rest is None or (self.is_table and not rest.is_sparse)
        share, is_last, earlier = None, False, _WHOLE
        if new and has_only_rows and passes is not None and self.offer is None:
            share, is_last = passes.running_pass()
            earlier = self._describe_gradient()
        rows = [*(earlier.rows or ()), *(new if share != 0 else ())]
        fits_as_rows = earlier.rows is not None and sum(map(len, rows)) <= self.most_rows
        if fits_as_rows and is_last and share != 0:
            is_blank = self.weight.grad is None and rest is None
            self.deferred, self._skips_hook = Offer(rows, earlier.base, new, is_blank), rest is None
        else:
            self._is_mixed = not fits_as_rows or earlier.base != 0 or self.is_table
            self._held, self._held_checksum = [] if self._is_mixed else rows, None
            if new:
                total = product(new, self.weight.new_empty(self.weight.shape))
                rest = total if rest is None else total.add_(rest)
        if share is not None:
            for matrix in new:
                matrix[:, self.weight.shape[1] :] *= share
        return (rest,)

    def _after(self) -> None:
        passes, skips_hook, self._skips_hook = self._passes(), self._skips_hook, False
        if skips_hook and self.deferred is not None and passes is not None:
            passes.accumulated(self.weight)
        elif self._held and self._held_checksum is None and self.weight.grad is not None:
            self._held_checksum = checksum_of([self.weight.grad])

    def _describe_gradient(self) -> Offer:
        """Describe `.grad`, which the script may have changed in any way since the last pass."""
        gradient = self.weight.grad
        if gradient is None or self.is_table:
            return Offer([])
        if gradient.is_sparse or gradient.requires_grad:
            return _WHOLE
        if self._held and self._held_checksum in (None, checksum_of([gradient])):
            return Offer(self._held)
        return Offer([], checksum_of([gradient]) | 1 if gradient.count_nonzero() else 0)
