"""Defer the matrix multiplications that compute weight gradients until the result is needed.

    Y = X W^T    gives    dW = dY^T X        and likewise for X W and W X

Before a backward pass, we search its graph for matrix products with a weight, in any kind of layer.
Each such node receives dY in a wrapper, which turns the multiplication for dW into a `Product`, a
lazy tensor that holds only the two factors. Autograd can transpose, cast and add it as usual. Any
other operation computes the full matrix first, so the result is correct for every graph.

When the factors reach the weight, they are either kept for the exchange (`factors.py`) or
multiplied directly into the flat vector. The latter saves three passes over memory, and is bitwise
identical to PyTorch.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from arignote.base import internals

MIN_DIRECT_ELEMENTS = 1 << 20
"""Smaller gradients are still in the cache when they are copied to the flat vector."""
_ALIGNMENT = 64
"""torch aligns its tensors to this many bytes. BLAS may round differently at other addresses."""
_PRODUCTS = ("MmBackward0", "AddmmBackward0")
_INTERMEDIATE_NODES = (
    "TBackward0",
    "TransposeBackward0",
    "PermuteBackward0",
    "ToCopyBackward0",
    "SplitBackward0",
    "SplitWithSizesBackward0",
    "SliceBackward0",
)
"""The nodes that may lie between a product and its weight."""

_aten = torch.ops.aten
Pair = tuple[Tensor, Tensor]


class Recorder(Protocol):
    """The interface of an object that records a weight's gradient as low-rank factors."""

    def rows_wanted(self) -> float:
        """Return the maximum number of rows that the factors may have in the next backward pass."""


recorders: weakref.WeakValueDictionary[int, Recorder] = weakref.WeakValueDictionary()
"""The recorder of each weight, by the id of the weight."""
direct_places: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()
"""The bucket views into which gradients are multiplied, by the id of the weight."""


def can_write_directly(place: Tensor) -> bool:
    """Return whether a weight gradient should be computed directly into the bucket view `place`."""
    return (
        place.is_cpu
        and place.ndim == 2
        and place.dtype in (torch.float32, torch.float64)
        and place.numel() >= MIN_DIRECT_ELEMENTS
        and min(place.shape) > 1
        and place.data_ptr() % _ALIGNMENT == 0
    )


def _plain(value: Any) -> Any:
    """Recursively replace the lazy tensor wrappers in `value` with ordinary tensors."""
    if isinstance(value, Product | _Upstream):
        return value.values()
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    return value


class Product(Tensor):
    """A lazy tensor for the matrix sum_k A_k B_k + rest, computed only when its values are needed.

    Attributes:
        pairs: the factors (A_k, B_k); empty once the values are computed.
        is_for_rows: whether it may collect several pairs, which rounds differently from torch.
    """

    pairs: list[Pair]
    rest: Tensor | None
    is_for_rows: bool

    @staticmethod
    def of(
        pairs: list[Pair], rest: Tensor | None, dtype: torch.dtype, is_for_rows: bool
    ) -> Product:
        """Create a lazy tensor for the sum of the matrix products of `pairs`, plus `rest`."""
        left, right = pairs[0]
        shape = (len(left), right.shape[1])
        product = internals.tensor_without_memory(Product, shape, dtype)
        product.pairs = pairs
        product.rest = rest
        product.is_for_rows = is_for_rows
        return product

    def values(self) -> Tensor:
        """Compute and cache the full matrix, which later operations on this tensor will use."""
        while self.pairs:
            term = torch.mm(*self.pairs.pop()).to(self.dtype)
            if self.rest is not None:
                term.add_(self.rest)
            self.rest = term
        assert self.rest is not None
        return self.rest

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(self.values())

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        delayed = _delayed(operator, args, kwargs)
        if delayed is not None:
            return delayed
        result = operator(*_plain(args), **{key: _plain(value) for key, value in kwargs.items()})
        if isinstance(args[0], cls) and result is args[0].rest:
            # An in-place operator must return its argument, which is the wrapper.
            return args[0]
        return result


def _has_factors(value: Any) -> bool:
    return isinstance(value, Product) and bool(value.pairs)


def has_rows(value: Any) -> bool:
    """Return whether `value` is an unevaluated `Product` whose factors are meant to be recorded."""
    return _has_factors(value) and value.is_for_rows


def _delayed(operator: Any, args: Any, kwargs: dict[str, Any]) -> Product | None:
    """Apply an operator lazily to a `Product`, or return None if the full matrix is needed."""
    first = args[0]
    if _transposes(operator, args) and _has_factors(first):
        # (A B)^T = B^T A^T
        pairs = [(right.t(), left.t()) for left, right in first.pairs]
        rest = None if first.rest is None else first.rest.t()
        return Product.of(pairs, rest, first.dtype, first.is_for_rows)
    if operator is _aten.add.Tensor and not kwargs:
        return _sum(*args)
    if operator is _aten.cat.default:
        dim = args[1] if len(args) > 1 else 0
        return _concatenated(first, dim)
    if not has_rows(first) or first.rest is not None:
        return None
    if operator is internals.cast_operator() and kwargs.get("device", first.device) == first.device:
        return Product.of(list(first.pairs), None, kwargs.get("dtype", first.dtype), True)
    if operator is _aten.slice_backward.default and args[5] == 1:
        # The product used a slice of the weight with step 1, so the other gradients are zero.
        _, shape, dim, start, stop, _ = args
        # The start of a slice may be negative.
        start = slice(start, stop).indices(shape[dim])[0]
        return Product.of(_padded(first, dim, start, shape[dim]), None, first.dtype, True)
    return None


def _transposes(operator: Any, args: Any) -> bool:
    """Return whether `operator` swaps the two dimensions of a matrix."""
    # A dimension may be given as a negative number, and `% 2` turns that into 0 or 1.
    if operator is _aten.permute.default:
        return bool(args[1][0] % 2)
    if operator is _aten.transpose.int:
        return bool((args[1] - args[2]) % 2)
    return operator is _aten.t.default


def _sum(*terms: Any) -> Product | None:
    """Return the sum of `terms` as a lazy `Product`, or None if it must be computed eagerly."""
    delayed = [term for term in terms if has_rows(term)]
    alike = {(term.shape, term.dtype) if torch.is_tensor(term) else None for term in terms}
    # Terms that differ in shape or dtype would have to be broadcast or promoted.
    if not delayed or len(alike) > 1:
        return None
    rests = [term.rest if has_rows(term) else _plain(term) for term in terms]
    dense = [rest for rest in rests if rest is not None]
    pairs = [pair for term in delayed for pair in term.pairs]
    rest = functools.reduce(torch.add, dense) if dense else None
    return Product.of(pairs, rest, delayed[0].dtype, True)


def _concatenated(parts: Sequence[Any], dim: int) -> Product | None:
    """Concatenate `Product` tensors lazily, or return None if they must be computed first.

    This occurs in attention layers, whose projections share one weight.
    """
    if not all(has_rows(part) and part.rest is None for part in parts):
        return None
    pairs = []
    start = 0
    length = sum(part.shape[dim] for part in parts)
    for part in parts:
        pairs += _padded(part, dim, start, length)
        start += part.shape[dim]
    return Product.of(pairs, None, parts[0].dtype, True)


def _padded(part: Product, dim: int, start: int, length: int) -> list[Pair]:
    """Return the factors of `part`, zero-padded along `dim` to `length` and offset by `start`."""
    around = (start, length - start - part.shape[dim])
    pad = torch.nn.functional.pad
    # The columns of a product come from its right factor, and its rows from the left one.
    if dim % 2:
        return [(left, pad(right, around)) for left, right in part.pairs]
    return [(pad(left, (0, 0, *around)), right) for left, right in part.pairs]


class _Use(NamedTuple):
    """Describes which operand of a matmul is the weight, and how to produce its gradient."""

    weight_is_right: bool
    most_rows: float
    is_direct: bool


class _Upstream(Tensor):
    """Wraps a matmul's output gradient so that the weight gradient becomes a lazy `Product`."""

    gradient: Tensor
    use: _Use
    is_transposed: bool

    @staticmethod
    def of(gradient: Tensor, use: _Use, is_transposed: bool) -> _Upstream:
        upstream = internals.tensor_without_memory(_Upstream, gradient.shape, gradient.dtype)
        upstream.gradient = gradient
        upstream.use = use
        upstream.is_transposed = is_transposed
        return upstream

    def values(self) -> Tensor:
        return self.gradient

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if operator is _aten.t.default:
            return cls.of(args[0].gradient.t(), args[0].use, not args[0].is_transposed)
        plain = _plain(args)
        if operator is _aten.mm.default and type(plain[0]) is type(plain[1]) is Tensor:
            is_left = isinstance(args[0], cls)
            own = args[0] if is_left else args[1]
            # The gradient of the right operand is the product that sums over the rows of dY.
            is_for_weight = (is_left == own.is_transposed) == own.use.weight_is_right
            is_for_rows = 0 < plain[0].shape[1] <= own.use.most_rows
            if is_for_weight and (is_for_rows or own.use.is_direct):
                return Product.of([(plain[0], plain[1])], None, own.dtype, is_for_rows)
        return operator(*plain, **(kwargs or {}))


def nodes_of(roots: Any) -> set[Any]:
    """Return the autograd nodes that a backward pass from `roots` may run."""
    if not isinstance(roots, Sequence):
        roots = [roots]
    return nodes_below(getattr(root, "grad_fn", None) for root in roots)


def nodes_below(first: Iterable[Any]) -> set[Any]:
    """Return the given autograd nodes and all nodes that are reachable from them."""
    nodes = set[Any]()
    waiting = list(first)
    while waiting:
        node = waiting.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            waiting += [following for following, _ in node.next_functions]
    return nodes


def delay(roots: Any) -> list[Any]:
    """Hook the matmul nodes under `roots` to defer weight gradients, and return the handles."""
    if not (recorders or direct_places) or not internals.works("products"):
        return []
    hooks: list[Any] = []
    direct: dict[Any, Tensor] = {}
    for node in nodes_of(roots):
        if type(node).__name__ not in _PRODUCTS:
            continue
        # The two matrices are the last inputs, because `addmm` takes its bias first.
        left, right = (_accumulator(operand) for operand, _ in node.next_functions[-2:])
        for accumulator in filter(None, (right, left)):
            weight = accumulator.variable
            recorder = recorders.get(id(weight))
            place = direct_places.get(id(weight))
            most_rows = 0.0
            if recorder is not None:
                most_rows = recorder.rows_wanted()
            # A user's hook should get an ordinary tensor, and may keep it.
            if (most_rows or place is not None) and not _has_users_hooks(weight):
                hooks += _hook(node, _Use(accumulator is right, most_rows, place is not None))
                if place is not None:
                    direct[accumulator] = place
                break
    for accumulator, place in direct.items():
        write = functools.partial(_write, accumulator.variable, place)
        hooks.append(accumulator.register_prehook(write))
    return hooks


def _accumulator(node: Any) -> Any:
    """Follow views and casts from `node` to a leaf's `AccumulateGrad` node, or return None."""
    while type(node).__name__ in _INTERMEDIATE_NODES:
        node = node.next_functions[0][0]
    # Only the nodes that accumulate the gradient of a leaf have a `variable`.
    return node if hasattr(node, "variable") else None


def _has_users_hooks(weight: Tensor) -> bool:
    return internals.has_tensor_hooks(weight) or internals.has_later_hooks(weight)


def _hook(node: Any, use: _Use) -> list[Any]:
    """Register hooks on a matmul's autograd node that wrap its output gradient in `_Upstream`."""

    def wrap(gradients: Sequence[Tensor | None]) -> tuple[Tensor] | None:
        gradient = gradients[0]
        if type(gradient) is not Tensor or gradient.layout != torch.strided:
            return None
        rows = gradient.shape[0] if use.weight_is_right else gradient.shape[1]
        is_wanted = use.is_direct or rows <= use.most_rows
        is_real = gradient.is_cpu and gradient.is_floating_point()
        if is_wanted and is_real:
            return (_Upstream.of(gradient, use, is_transposed=False),)
        return None

    def unwrap(results: Sequence[Tensor | None], _: object) -> tuple[Any, ...] | None:
        # The gradient of the term that `addmm` adds may be dY itself.
        if isinstance(results[0], _Upstream):
            return (results[0].values(), *results[1:])
        return None

    return [node.register_prehook(wrap), node.register_hook(unwrap)]


def _write(weight: Tensor, place: Tensor, gradients: Sequence[Any]) -> tuple[Tensor] | None:
    """Compute a deferred gradient, directly into its bucket view if `.grad` is still None."""
    gradient = gradients[0]
    if not _has_factors(gradient) or gradient.is_for_rows or weight.grad is not None:
        if isinstance(gradient, Product):
            return (gradient.values(),)
        return None
    # Autograd keeps a gradient without copying it only if nothing else refers to the tensor.
    return (torch.mm(*gradient.pairs[0], out=place.detach()),)


@internals.assumption("products")
def _can_delay() -> bool:
    """Return whether deferring weight gradients works with the installed version of PyTorch."""
    with torch.autocast("cpu", enabled=False):
        weight = torch.ones(2, 3, device="cpu", requires_grad=True)
        inputs = torch.arange(12.0, device="cpu").view(4, 3)
        bias = torch.ones(2, device="cpu")
        outputs = torch.addmm(bias, inputs, weight.t())
        _hook(outputs.grad_fn, _Use(weight_is_right=True, most_rows=4, is_direct=False))
        (gradient,) = torch.autograd.grad(outputs, weight, torch.ones_like(outputs))
        is_delayed = has_rows(gradient) and type(outputs.grad_fn).__name__ in _PRODUCTS
        return is_delayed and torch.equal(_plain(gradient), inputs.sum(0).expand(2, 3))
