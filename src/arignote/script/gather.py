"""The implementation of `arignote.all_gather`, a differentiable all-gather along dimension 0.

Each worker places its rows in a tensor of zeros, and these tensors are summed. The backward pass is
therefore a differentiable all-reduce (`comm.differentiable`), which is correct for both usual forms
of a contrastive loss: every worker computes the loss of all rows, or the mean loss of its own rows
against all rows.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor

from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.comm.differentiable import SumOverWorkers
from arignote.session.no_exchange_warning import note_exchange
from arignote.session.process import at_line, current_share, process


def all_gather(tensor: Tensor) -> Tensor:
    """Concatenate the tensors of all workers along dimension 0, in the order of ranks.

    The result is differentiable. All ranks must call this, and all must run its backward pass. A
    worker that only repeats a batch in the last step of a sharded loader contributes no rows.

    Args:
        tensor: has the same dtype and shape on all workers, except for the number of rows.

    Raises:
        UserError: a worker passed a value that does not meet these requirements.
        LostWorkerError: a worker did not respond in time.
    """
    here = process()
    what = at_line("arignote.all_gather")
    comm = here.groups.workers
    note_exchange()
    # All workers check all tensors, so that they raise the same error and none is left waiting.
    parts = comm.allgather_object(_describe(tensor, counts=here.batch.samples != 0), what)
    _check(parts)
    rows = [part["rows"] for part in parts]
    if any(part["requires_grad"] for part in parts) and not tensor.requires_grad:
        # This worker must take part in the backward pass of the others.
        tensor = tensor.detach().requires_grad_()
    before = sum(rows[: comm.rank])
    after = sum(rows[comm.rank + 1 :])
    own = tensor[: rows[comm.rank]]
    padded = torch.cat([_zeros(tensor, before), own, _zeros(tensor, after)])
    return SumOverWorkers(partial(_allreduce, comm, what), current_share)(padded)


def _describe(tensor: Any, *, counts: bool) -> dict[str, Any]:
    if not isinstance(tensor, Tensor):
        kind = type(tensor).__name__
        return {
            "error": (
                f"a {kind} instead of a tensor. Use arignote.allgather_object for Python objects."
            )
        }
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
        return {
            "error": "a sparse, nested or quantized tensor. Convert it to a dense tensor first."
        }
    if tensor.ndim == 0:
        return {
            "error": (
                "a zero-dimensional tensor, but at least one dimension is required. Pass "
                "tensor[None] instead."
            )
        }
    return {
        "rows": len(tensor) if counts else 0,
        "shape": list(tensor.shape),
        "dtype": str(tensor.dtype).removeprefix("torch."),
        "requires_grad": tensor.requires_grad and torch.is_grad_enabled(),
        "records": torch.is_grad_enabled(),
    }


def _check(parts: list[dict[str, Any]]) -> None:
    first = parts[0]
    for rank, part in enumerate(parts):
        if "error" in part:
            raise UserError(f"all_gather: worker {rank} passed {part['error']}")
        if (part["shape"][1:], part["dtype"]) != (first["shape"][1:], first["dtype"]):
            raise UserError(
                f"all_gather: worker 0 passed shape {tuple(first['shape'])} with dtype "
                f"{first['dtype']}, but worker {rank} passed shape {tuple(part['shape'])} with "
                f"dtype {part['dtype']}. Only the first dimension may differ, so pad or cast the "
                "tensors."
            )
        if not part["records"] and any(other.get("requires_grad") for other in parts):
            raise UserError(
                f"all_gather: gradients are disabled on worker {rank}, but other workers require "
                "them. Use torch.no_grad() either on all workers or on none."
            )


def _zeros(like: Tensor, rows: int) -> Tensor:
    # Adding -0 changes no number, whereas adding +0 would turn -0 into +0.
    zero = -0.0 if like.is_floating_point() else 0
    return like.new_full((rows, *like.shape[1:]), zero)


def _allreduce(comm: Communicator, what: str, values: Tensor) -> Tensor:
    """Return the sum of `values` over the workers. All ranks must call this."""
    # MPI cannot add booleans, or floats of fewer than 32 bits.
    wide = values.dtype
    if values.is_floating_point() and values.element_size() < 4:
        wide = torch.float32
    elif wide == torch.bool:
        wide = torch.uint8
    total = torch.empty(values.shape, dtype=wide, device="cpu").copy_(values)
    comm.synchronize(what)
    if total.numel():
        comm.allreduce_(total.view(-1), what)
    # Always copy, because a tensor that was passed to MPI as an array cannot be resized.
    return total.to(values.device, values.dtype, copy=True)
