"""Keep the gradient of a dense layer's weight as its factors, instead of computing it.

    dW = dY^T X       X: the layer's inputs, dY: the gradient of its outputs; one row per sample

`nn.Linear.forward` is replaced for the whole process, so that nothing is stored in a user's module,
which may be copied, pickled or scripted. For weights without a `DenseFactors`, it is unchanged.

Backward records the rows of each use of the layer, and gives autograd a placeholder for dW. If the
placeholder arrives at the weight unchanged, the gradient has no other sources. In every other case,
the product is computed and added, as torch would have done.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd import forward_ad

from arignote.replica.base import Place, checksum_of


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
_by_weight: weakref.WeakValueDictionary[int, DenseFactors] = weakref.WeakValueDictionary()


def layers_of(module: nn.Module, places: Iterable[Place]) -> tuple[list[Place], list[Place]]:
    """Return the places of the weights that belong only to dense layers, and only to embeddings."""
    kinds: dict[int, set[str]] = defaultdict(set)
    for layer in module.modules():
        is_table = isinstance(layer, nn.Embedding | nn.EmbeddingBag)
        kind = "dense" if isinstance(layer, nn.Linear) else "table" if is_table else ""
        for name, parameter in layer.named_parameters(recurse=False):
            kinds[id(parameter)].add(kind if name == "weight" else "")
    fitting = [place for place in places if _is_plain_matrix(place.tensor)]
    return (
        [place for place in fitting if kinds[id(place.tensor)] == {"dense"}],
        [place for place in fitting if kinds[id(place.tensor)] == {"table"}],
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
    """

    def __init__(
        self, weight: Tensor, most_rows: float, passes: Callable[[], Passes | None]
    ) -> None:
        self.weight, self.most_rows, self._passes = weight, most_rows, passes
        self.offer: Offer | None = None
        self._placeholder = weight.new_zeros(()).expand_as(weight)
        self._new: dict[int, list[Tensor]] = {}
        """The rows of each backward pass that has not reached the weight yet. Passes may nest."""
        self.deferred: Offer | None = None
        """The gradient that backward has left as factors, until `seal`."""
        self._held: list[Tensor] = []
        """The rows whose product is `.grad`, as long as that has the checksum `_held_checksum`."""
        self._held_checksum: int | None = None
        self._is_mixed = False
        required = weight.requires_grad
        with torch.enable_grad():
            view: Any = weight.requires_grad_(True).view_as(weight)
        weight.requires_grad_(required)
        self._node = view.grad_fn.next_functions[0][0]
        # A strong reference would form a cycle that Python's garbage collector cannot see.
        this = weakref.ref(self)

        def before(gradients: Sequence[Tensor | None]) -> tuple[Tensor | None] | None:
            return one._before(gradients[0]) if (one := this()) else None

        def after(*_: object) -> None:
            if one := this():
                one._after()

        self._hooks = [self._node.register_prehook(before), self._node.register_hook(after)]
        _by_weight[id(weight)] = self
        # If the script has replaced `forward` itself, we keep that and send full gradients.
        original = nn.Linear.forward
        if original.__module__ == nn.Linear.__module__ and not hasattr(original, "__wrapped__"):
            nn.Linear.forward = forward  # type: ignore[method-assign]

    def close(self) -> None:
        """Let torch compute the gradient again."""
        while self._hooks:
            self._hooks.pop().remove()
        if _by_weight.get(id(self.weight)) is self:
            del _by_weight[id(self.weight)]

    def seal(self) -> Offer:
        """Set `offer`; call this when the gradient of a step is complete."""
        if self.offer is None:
            is_whole = self._is_mixed and self.weight.grad is not None
            self.offer = self.deferred or (_WHOLE if is_whole else self._describe_gradient())
            self.deferred, self._held = None, []
        return self.offer

    def reset(self) -> None:
        """Begin a new step, when no backward pass is running and the offer has been exchanged."""
        self.offer, self._new, self._is_mixed = None, {}, False

    def gradient_for(self, node: Any, inputs: Tensor, gradient: Tensor) -> Tensor | None:
        """Return what autograd gets for dW from one use of the layer, whose next node is `node`."""
        if node is not self._node or not self._is_only_accumulated():
            return gradient.t().mm(inputs)
        # This is a copy, because the script may overwrite its inputs before a later pass.
        rows = torch.cat([inputs.to(self.weight.dtype), gradient.to(self.weight.dtype)], 1)
        new = self._new.setdefault(torch._C._current_graph_task_id(), [])
        new.append(rows)
        return self._placeholder if len(new) == 1 else None

    def _is_only_accumulated(self) -> bool:
        """Return whether this pass adds the gradient to `.grad` without any user code seeing it."""
        passes, weight = self._passes(), self.weight
        if passes is None or not self._hooks or torch.is_grad_enabled():
            return False
        # If torch has dropped the hooks of the node, nothing would replace the placeholder.
        before, after = (list(hook.hooks_dict_ref() or ()) for hook in self._hooks)
        ours = before[:1] == [self._hooks[0].id] and len(before + after) == 2 + passes.node_hooks
        if not ours or weight._backward_hooks or len(weight._post_accumulate_grad_hooks or ()) > 1:
            return False
        # This raises if `torch.autograd.grad` is to return the gradient.
        with suppress(RuntimeError):
            return torch._C._will_engine_execute_node(self._node)
        return False

    def _before(self, gradient: Tensor | None) -> tuple[Tensor | None] | None:
        """Return what torch is to accumulate, now that all uses of the weight have run."""
        new, passes = self._new.pop(torch._C._current_graph_task_id(), []), self._passes()
        # Torch drops the gradient of a weight that was frozen after forward.
        if gradient is None or not self.weight.requires_grad:
            return None
        is_alone = bool(new) and gradient.data_ptr() == self._placeholder.data_ptr()
        share, is_last, earlier = None, False, _WHOLE
        if is_alone and passes is not None and self.offer is None:
            share, is_last = passes.running_pass()
            earlier = self._describe_gradient()
        rows = [*(earlier.rows or ()), *(new if share != 0 else ())]
        fits_as_rows = earlier.rows is not None and sum(map(len, rows)) <= self.most_rows
        if fits_as_rows and is_last and share != 0:
            self.deferred = Offer(rows, earlier.base, new, self.weight.grad is None)
            gradient = None
        else:
            self._is_mixed = not fits_as_rows or earlier.base != 0
            self._held, self._held_checksum = [] if self._is_mixed else rows, None
            if new:
                total = product(new, self.weight.new_empty(self.weight.shape))
                gradient = total if is_alone else total.add_(gradient)
        if share is not None:
            for matrix in new:
                matrix[:, self.weight.shape[1] :] *= share
        return (gradient,)

    def _after(self) -> None:
        passes = self._passes()
        if self.deferred is not None and passes is not None:
            passes.accumulated(self.weight)
        elif self._held and self._held_checksum is None and self.weight.grad is not None:
            self._held_checksum = checksum_of([self.weight.grad])

    def _describe_gradient(self) -> Offer:
        """Describe `.grad`, which the script may have changed in any way since the last pass."""
        gradient = self.weight.grad
        if gradient is None:
            return Offer([])
        if gradient.is_sparse or gradient.requires_grad:
            return _WHOLE
        if self._held and self._held_checksum in (None, checksum_of([gradient])):
            return Offer(self._held)
        return Offer([], checksum_of([gradient]) | 1 if gradient.count_nonzero() else 0)


def forward(self: nn.Linear, input: Tensor) -> Tensor:
    """Replace `nn.Linear.forward`. TorchScript compiles only the last line."""
    if not torch.jit.is_scripting():  # type: ignore[attr-defined]
        return linear(input, self.weight, self.bias)
    return F.linear(input, self.weight, self.bias)


def is_ordinary(inputs: Tensor) -> bool:
    """Return whether `inputs` is a plain tensor whose operations only autograd records."""
    return not (
        torch.compiler.is_compiling()
        or type(inputs) is not Tensor
        or inputs.layout != torch.strided
        or inputs.is_nested
        or not torch.is_grad_enabled()
        or torch._C._is_tracing()
        or torch._C._are_functorch_transforms_active()
        or forward_ad._current_level >= 0
    )


def recording(inputs: Tensor, weight: Tensor) -> DenseFactors | None:
    """Return the `DenseFactors` that records this use of `weight`, or None if there is none."""
    factors = _by_weight.get(id(weight)) if is_ordinary(inputs) else None
    if factors is None or not weight.requires_grad or inputs.shape[-1:] != weight.shape[1:]:
        return None
    return factors if 0 < inputs.numel() <= factors.most_rows * weight.shape[1] else None


def linear(inputs: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Run `F.linear`, with a backward that keeps the factors if they are being recorded."""
    factors = recording(inputs, weight)
    if factors is None:
        return F.linear(inputs, weight, bias)
    rows = inputs.reshape(-1, inputs.shape[-1])
    if torch.is_autocast_enabled("cpu") and rows.is_floating_point() and rows.itemsize < 8:
        # As in torch, backward keeps this copy, so the script may change its own tensor in place.
        rows = rows.to(torch.get_autocast_dtype("cpu"))
    outputs: Tensor = _Linear.apply(rows, weight, bias, factors)  # type: ignore[no-untyped-call]
    return outputs if inputs.ndim == 2 else outputs.view(*inputs.shape[:-1], -1)


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, inputs: Any, weight: Any, bias: Any, factors: Any) -> Tensor:
        context.set_materialize_grads(False)
        # The weight is detached, because torch 2.8 removes the hooks of a parameter's node when it
        # frees the copy of that parameter which a checkpoint has unpacked.
        context.save_for_backward(inputs, weight.detach() if context.needs_input_grad[0] else None)
        context.factors = factors
        return F.linear(inputs, weight, bias)

    @staticmethod
    def backward(context: Any, gradient: Tensor | None) -> Any:
        inputs, weight = context.saved_tensors
        if gradient is None:
            return None, None, None, None
        for_inputs, _, for_bias, _ = context.needs_input_grad
        node = context.next_functions[1][0]
        # A second derivative must reach the weight.
        weight = context.factors.weight if torch.is_grad_enabled() else weight
        return (
            # With autocast, forward has rounded the weight to the type of its result.
            gradient.mm(weight.to(gradient.dtype)) if for_inputs else None,
            context.factors.gradient_for(node, inputs, gradient),
            gradient.sum(0) if for_bias else None,
            None,
        )
