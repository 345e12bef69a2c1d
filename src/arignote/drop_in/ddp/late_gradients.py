"""Average the gradients of parameters that a script has unfrozen after DDP was built.

Building a new reducer would drop the script's communication hook, and fail for unfrozen parameters
that are unused. So we pass these gradients to qsgd's hook as extra buckets, after DDP's own.

All workers must begin and end this in the same pass, or their collectives would not match. A worker
announces such a change in the store before its backward pass. Once DDP's buckets are complete,
every worker has begun that pass, so a missing announcement will never come. Other passes send
nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from arignote.base import accelerator
from arignote.base.internals import reducer, reducer_passes
from arignote.base.internals.ddp import default_store
from arignote.drop_in.checks import stalls
from arignote.drop_in.tracking import collectives, optimizers
from arignote.drop_in.unsupported import stop

_FIRST_INDEX = 1 << 30
"""Larger than the index of any of DDP's buckets, so that the hook sees a single pass."""
_UNFROZEN = "layers were unfrozen after the model was wrapped in DDP"


class _Bucket:
    """The part of DDP's `GradBucket` that qsgd's hook uses."""

    def __init__(self, gradients: Sequence[Tensor], place: int, *, is_last: bool) -> None:
        self._gradients = gradients
        self._flat = torch.cat([gradient.reshape(-1) for gradient in gradients])
        self._place = place
        self._is_last = is_last

    def index(self) -> int:
        return _FIRST_INDEX + self._place

    def is_last(self) -> bool:
        return self._is_last

    def buffer(self) -> Tensor:
        return self._flat

    def copy_back(self) -> None:
        parts = torch.split(self._flat, [gradient.numel() for gradient in self._gradients])
        for gradient, part in zip(self._gradients, parts, strict=True):
            gradient.copy_(part.view(gradient.shape))


def to_average(
    ddp: Any, trained: Sequence[nn.Parameter], frozen: Sequence[nn.Parameter], *, has_begun: bool
) -> list[nn.Parameter]:
    """Return the parameters among `frozen` that the script now trains.

    Args:
        trained: the parameters that were trainable when DDP was built.
        has_begun: whether the last pass averaged unfrozen layers. The optimizers then no longer
            matter, because each worker garbage-collects a replaced optimizer in a different step.
    """
    unfrozen = [parameter for parameter in frozen if parameter.requires_grad]
    groups = (group for optimizer in list(optimizers.created) for group in optimizer.param_groups)
    optimized = {id(parameter) for group in groups for parameter in group["params"]}
    # A GAN may unfreeze a whole model, or one worker may do so for a saliency map, without training
    # these layers. But if no optimizer has the model's parameters, we cannot tell what is trained.
    is_known = not (has_begun or optimized.isdisjoint(map(id, trained)))
    if is_known and optimized.isdisjoint(map(id, unfrozen)):
        return []
    if feature := reducer_passes.feature_against_late_averaging(ddp, unfrozen):
        stop(
            f"{_UNFROZEN}, and their gradients cannot be averaged because the script uses "
            f"{feature}. Wrap the model again after unfreezing them."
        )
    return unfrozen


def announce_change(passes: int) -> None:
    """Announce that this worker begins or ends averaging unfrozen layers after `passes` passes."""
    # Unlike `set`, this returns only when the store has the key.
    default_store().add(_key(passes, dist.get_rank()), 1)


def require_change_on_all(ddp: Any, passes: int) -> None:
    """Stop unless all workers have announced the change. DDP must have finished its buckets."""
    if reducer.feature_of_reducer(ddp):
        return  # The script's own communication hook need not wait for all workers.
    if accelerator.is_gpu(ddp.device):
        collectives.watched(stalls.PASS, partial(accelerator.wait_for_stream, ddp.device))
    keys = [_key(passes, rank) for rank in dist.get_process_group_ranks(ddp.process_group)]
    # The store may have ended with the script of worker 0.
    with suppress(dist.DistError):
        if not default_store().check(keys):
            when = f" in backward pass {passes + 1:,}," if passes else ""
            stop(
                f"{_UNFROZEN}, but{when} only some workers train these layers. Freeze and "
                "unfreeze the same layers on all workers at the same step."
            )


def _key(passes: int, rank: int) -> str:
    # A key from an earlier change or another module can hide a mistake, but stops no correct run.
    return f"arignote/unfrozen/{passes}/{rank}"


@torch.no_grad()
def average(ddp: Any, frozen: Sequence[nn.Parameter], unfrozen: Sequence[nn.Parameter]) -> None:
    """Average the gradients of `unfrozen`, a subset of `frozen`. All ranks must call this."""
    dense: dict[tuple[torch.dtype, torch.device], list[Tensor]] = {}
    for parameter, is_sparse in _used_by_any(ddp, frozen, unfrozen):
        if parameter.grad is None:
            zeros = torch.zeros_like(parameter)
            parameter.grad = zeros.to_sparse(1) if is_sparse else zeros
        if is_sparse:
            _average_exactly(ddp, parameter.grad)
        else:
            gradient = parameter.grad
            real = torch.view_as_real(gradient) if gradient.is_complex() else gradient
            dense.setdefault((real.dtype, real.device), []).append(real)
    buckets = [
        _Bucket(gradients, place, is_last=place == len(dense) - 1)
        for place, gradients in enumerate(dense.values())
    ]
    hook = reducer.hook_of_rule(ddp)
    for bucket in buckets:
        if hook is None:
            _average_exactly(ddp, bucket.buffer())
        else:
            hook(bucket)  # It averages in place, and finishes all buckets with the last one.
    for bucket in buckets:
        bucket.copy_back()


def _used_by_any(
    ddp: Any, frozen: Sequence[nn.Parameter], unfrozen: Sequence[nn.Parameter]
) -> list[tuple[nn.Parameter, bool]]:
    """Return each parameter for which some worker has a gradient, and whether that is sparse."""
    ids = set(map(id, unfrozen))
    own = [_facts_of(parameter) if id(parameter) in ids else [0] * 4 for parameter in frozen]
    totals = torch.tensor(own, dtype=torch.int32, device=ddp.device)
    _sum(ddp, totals)
    used = []
    workers = ddp.process_group.size()
    for parameter, (trainers, in_bf16, users, sparse) in zip(frozen, totals.tolist(), strict=True):
        if trainers % workers or in_bf16 % workers:
            stop(
                f"{_UNFROZEN}, but these layers or their dtypes differ between the workers. "
                "Unfreeze the same layers on all workers at the same step, in the same dtype."
            )
        if users:
            used.append((parameter, bool(sparse)))
    return used


def _facts_of(parameter: nn.Parameter) -> list[int]:
    # A frozen parameter may be in bf16 on one GPU model, and in fp16 on another.
    gradient = parameter.grad
    is_sparse = gradient is not None and gradient.is_sparse
    return [1, parameter.dtype == torch.bfloat16, gradient is not None, is_sparse]


def _average_exactly(ddp: Any, gradients: Tensor) -> None:
    _sum(ddp, gradients.div_(ddp.process_group.size()))


def _sum(ddp: Any, values: Tensor) -> None:
    with collectives.within_rule():
        collectives.watched(stalls.PASS, partial(dist.all_reduce, values, group=ddp.process_group))
