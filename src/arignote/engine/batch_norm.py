"""Synchronized batch normalization across all workers, implemented without torch.distributed.

Forward, for each channel, with sums over the samples and pixels of all workers:

    m = S1 / N,  v = S2 / N,  s = 1 / sqrt(v + eps),  x^ = (x - m) s,  y = x^ gamma + beta
    S1 = sum x,  S2 = sum (x - m)^2,  N = count

Backward, with g = dL/dx^ and h = dL/ds:

    dL/dx = (g - (sum g + x^ (sum g x^ + s sum h)) / N) s

This formula uses only x^, s and a differentiable sum, so autograd can differentiate it again; h
occurs only then. Its sums weight each worker as its gradient will be weighted when gradients are
averaged (`comm.differentiable`).

Ioffe and Szegedy, arXiv 1502.03167. The variance is computed in a second pass around the true mean,
so the results of n workers and of one differ only by rounding.
"""

from __future__ import annotations

import copy
import inspect
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from arignote.base.errors import UserError
from arignote.base.internals import require
from arignote.base.internals.layers import BatchNorm
from arignote.comm.base import Communicator
from arignote.comm.differentiable import SumOverWorkers
from arignote.rules.base import Rule

_WHAT = "synchronized batch norm"

Share = Callable[[], float]
"""Returns the loss weight, by which this worker's gradients are multiplied in their mean."""


def _channel_shape(x: Tensor) -> list[int]:
    """Return the shape (1, -1, 1, ...) that broadcasts per-channel values against `x`."""
    shape = [1] * x.ndim
    if x.ndim > 1:
        shape[1] = -1
    return shape


class _Normalize(torch.autograd.Function):
    """An autograd function that normalizes an (N, C, *) input with statistics from all workers.

    It returns x^, s (C,), the mean (C,), the biased variance (C,) and the global element count.
    """

    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        eps: float,
        allreduce: Callable[[Tensor], Tensor],
        counts: bool,
        share: Share | None,
    ) -> tuple[Tensor, ...]:
        axes = [axis for axis in range(x.ndim) if axis != 1]
        shape = _channel_shape(x)
        own = 0
        if counts:
            own = x.numel() // max(1, x.shape[1])

        def total(sums: Tensor) -> Tensor:
            # A worker whose batch does not count must still take part in the all-reduce.
            return allreduce(sums if counts else torch.zeros_like(sums))

        wide = x.double()
        # The count is appended to the sums, which saves an all-reduce.
        first = total(torch.cat([wide.sum(axes), wide.new_full((1,), own)]))
        count = first[-1].clone()
        mean = first[:-1] / count
        centered = wide - mean.view(shape)
        variance = total(centered.square().sum(axes)) / count
        scale = (variance + eps).rsqrt()
        normal = (centered * scale.view(shape)).to(x.dtype)
        ctx.save_for_backward(normal, scale)
        ctx.axes = axes
        ctx.shape = shape
        if x.is_cpu:
            ctx.count = float(count)
            ctx.count_on_device = None
        else:
            # On a GPU the count stays there, so that the host need not wait for it. Backward
            # then divides by it after the all-reduce.
            ctx.count = 1.0
            ctx.count_on_device = count.clamp(min=1)
        by_count = own / ctx.count if own else 0.0
        ctx.over = SumOverWorkers(allreduce, share or (lambda: by_count))
        ctx.mark_non_differentiable(mean, variance, count)
        ctx.set_materialize_grads(False)
        return normal, scale, mean, variance, count

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None, of_scale: Tensor | None, *_: Any) -> Any:
        normal, scale = ctx.saved_tensors
        if grad is None:
            grad = torch.zeros_like(normal)
        g = grad.double()
        along = (g * normal).sum(ctx.axes)
        if of_scale is not None:
            along = along + of_scale * scale
        sums = ctx.over.backward(ctx, torch.stack([g.sum(ctx.axes), along]), ctx.count)
        if ctx.count_on_device is not None:
            sums = sums / ctx.count_on_device
        first, second = sums
        inner = g - first.view(ctx.shape) - normal * second.view(ctx.shape)
        return (inner * scale.view(ctx.shape)).to(normal.dtype), None, None, None, None


def batch_norm_over_workers(
    layer: BatchNorm,
    x: Tensor,
    allreduce: Callable[[Tensor], Tensor],
    *,
    counts: bool = True,
    share: Share | None = None,
) -> Tensor:
    """Apply a batch norm layer to `x` using statistics from all workers. All ranks must call this.

    Args:
        allreduce: returns the sum of a float64 tensor over all workers.
        counts: whether this worker's batch is part of the statistics.
        share: returns this worker's loss weight. None means that it is proportional to `x`'s size.
    """
    outputs: tuple[Tensor, ...] = _Normalize.apply(x, layer.eps, allreduce, counts, share)
    normal, _, mean, variance, count = outputs
    if layer.track_running_stats and layer.running_mean is not None:
        assert layer.running_var is not None and layer.num_batches_tracked is not None
        layer.num_batches_tracked.add_(1)
        rate: Any = layer.momentum
        if rate is None:
            # As in torch, a layer without momentum keeps the plain mean of all batches.
            rate = layer.num_batches_tracked.double().reciprocal().to(layer.running_mean)
        unbiased = variance * count / (count - 1).clamp(min=1)
        layer.running_mean.lerp_(mean.to(layer.running_mean), rate)
        layer.running_var.lerp_(unbiased.to(layer.running_var), rate)
    if not layer.affine:
        # Clone, because backward needs `normal` and the next layer may modify it in place.
        return normal.clone()
    shape = _channel_shape(x)
    bias: Tensor | None = layer.bias
    scaled = normal * layer.weight.view(shape)
    if bias is None:
        return scaled
    return scaled + bias.view(shape)


class SynchronizedBatchNorm(nn.SyncBatchNorm):
    """A batch-norm layer that computes its training statistics over the batches of all workers."""

    comm: Communicator
    counts: bool = True
    """Whether this worker's batch counts; if False, it adds zeros to the sums."""
    share: Share | None = None
    """See `batch_norm_over_workers`. A batch with a loss weight of 0 does not count either."""

    sum_on_device: Callable[[], Callable[[Tensor, str], None] | None] | None = None
    """See `Rule.sum_on_device`."""
    plain_class: type[nn.SyncBatchNorm] = nn.SyncBatchNorm
    """The class that the layer is pickled as; see `synchronized_class`."""

    def forward(self, input: Tensor) -> Tensor:
        """Normalize an (N, C, ...) input per channel. In training, all ranks must call this."""
        if not self.training:
            return super().forward(input)
        comm = self.comm
        share = self.share
        counts = self.counts and (share is None or share() != 0)

        sum_ = None
        if self.sum_on_device and not input.is_cpu:
            sum_ = self.sum_on_device()

        def allreduce(values: Tensor) -> Tensor:
            if sum_ is not None:
                # This all-reduce works in place.
                values = values.clone(memory_format=torch.contiguous_format)
                sum_(values, _WHAT)
                return values
            total = comm.allreduce_scalars(values.flatten().tolist(), _WHAT)
            on_host = torch.tensor(total, device="cpu")
            return on_host.to(values.device, non_blocking=True).view(values.shape)

        return batch_norm_over_workers(self, input, allreduce, counts=counts, share=share)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle the layer as a plain `SyncBatchNorm`, since its communicator cannot be saved."""
        ours = ("comm", "counts", "share", "sum_on_device")
        state = {name: value for name, value in self.__getstate__().items() if name not in ours}  # type: ignore[no-untyped-call]
        if self.plain_class is nn.SyncBatchNorm:
            return nn.SyncBatchNorm, (self.num_features,), state
        return object.__new__, (self.plain_class,), state

    def __deepcopy__(self, memo: dict[int, Any]) -> SynchronizedBatchNorm:
        """Return a copy (for a teacher model, say) that synchronizes across the same workers."""
        clone = memo[id(self)] = object.__new__(type(self))
        clone.__setstate__(copy.deepcopy(self.__getstate__(), memo))  # type: ignore[no-untyped-call]
        return clone


def synchronized_class(kind: type[nn.SyncBatchNorm]) -> type[SynchronizedBatchNorm]:
    """Return a class that combines the `SyncBatchNorm` subclass `kind` with our synchronization.

    Raises:
        UserError: `kind.forward` bypasses our `forward`, and would see only the local batch.
    """
    if issubclass(kind, SynchronizedBatchNorm):
        return kind
    if kind is nn.SyncBatchNorm:
        return SynchronizedBatchNorm
    forward = inspect.unwrap(kind.forward)
    reaches_ours = forward is nn.SyncBatchNorm.forward or "super" in forward.__code__.co_names
    if not reaches_ours and not torch.distributed.is_initialized():
        raise UserError(
            f"{kind.__name__} is a SyncBatchNorm subclass with a custom forward method, which "
            "requires torch.distributed. Call super().forward in that method, or call "
            'dist.init_process_group("arignote") first.'
        )
    # Its `forward` may apply an activation around `super().forward`, as timm's layer does.
    return type(kind.__name__, (kind, SynchronizedBatchNorm), {"plain_class": kind})


def sum_with(module: nn.Module, rule: Rule) -> None:
    """Make the module's synchronized batch norm layers all-reduce on the GPU, if `rule` can."""
    # The layers, and copies of them, may outlive the rule.
    weak = weakref.ref(rule)

    def sum_on_device() -> Callable[[Tensor, str], None] | None:
        found = weak()
        # Closing an attached replica removes the exchange from its rule.
        if found and hasattr(found, "exchange"):
            return found.sum_on_device()
        return None

    for layer in module.modules():
        if isinstance(layer, SynchronizedBatchNorm):
            require("the kinds of backward passes", _WHAT)
            layer.sum_on_device = sum_on_device


def synchronize_batch_norm(module: nn.Module, comm: Communicator) -> None:
    """Convert `nn.BatchNorm*d` layers (but not subclasses) to `SynchronizedBatchNorm` in place."""
    for layer in module.modules():
        if type(layer) in (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d):
            # The layer changes its class in place, so that all references to it stay valid.
            layer.__class__ = SynchronizedBatchNorm
            layer.comm = comm  # type: ignore[assignment]
