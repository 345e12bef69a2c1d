"""Rank information and collectives for scripts, such as `arignote.rank` and `allreduce`.

The first call joins the run that `arignote run`, mpirun, srun or torchrun started. A script
started with plain `python` is a run with one worker. All functions also work before
`arignote.attach`.
"""

from __future__ import annotations

import builtins
import os
from typing import Any

import torch

from arignote.base.devices import DEVICES_VARIABLE
from arignote.base.errors import UserError
from arignote.comm.location import found_devices, pick_device
from arignote.comm.objects import allgather_over, broadcast_over
from arignote.session import children, no_exchange_warning
from arignote.session.process import at_line, identity, process


def rank() -> int:
    """Return this worker's rank, where 0 <= rank < size."""
    return identity().rank


def size() -> int:
    """Return the number of workers."""
    return identity().size


def local_rank() -> int:
    """Return this worker's rank among the workers on its host."""
    known = identity().local_rank
    if known != children.UNKNOWN:
        return known
    if torch.utils.data.get_worker_info() is not None:
        raise UserError(
            "arignote.local_rank() was called in a DataLoader worker before the training process "
            "joined the run. Call arignote.local_rank() in the training process first."
        )
    return process().identity.local_rank


def is_main() -> bool:
    """Return whether this is worker 0, which should print and write files."""
    return rank() == 0


def device() -> torch.device:
    """Return this worker's device: a GPU if every worker has one, else the CPU.

    All ranks must make the first call together. `arignote run --devices` overrides the choice. A
    chosen GPU also becomes torch's current device.
    """
    here = process()
    if here.device is None:
        named = os.environ.get(DEVICES_VARIABLE, "")
        workers = here.groups.workers
        devices = named.split(",") if named else found_devices(workers)
        here.device = pick_device(devices, workers)
    return here.device


def print(*values: object, **options: Any) -> None:
    """Call Python's `print`, on worker 0 only."""
    if is_main():
        builtins.print(*values, **options)


def barrier() -> None:
    """Wait until all workers have called this.

    Raises:
        LostWorkerError: a worker did not respond in time.
    """
    # All barriers match each other: worker 0 may call one after a download, the others before it.
    name = "arignote.barrier"
    process().groups.workers.synchronize(at_line(name), name)


def allreduce(value: Any, op: str = "mean") -> Any:
    """Return the mean, sum, minimum or maximum of all workers' values, on every worker.

    Args:
        value: a number, or a tensor of the same shape and dtype on all workers.
        op: mean, sum, min or max.

    Returns:
        A number if `value` is a number, else a new tensor with the same dtype and device.

    Raises:
        UserError: `op` is unknown, a mean of integers was requested, or the tensors differ in shape
            or dtype.
        LostWorkerError: a worker did not respond in time.
    """
    if op not in ("mean", "sum", "min", "max"):
        raise UserError(f"allreduce: op must be mean, sum, min or max, but got {op!r}")
    is_tensor = isinstance(value, torch.Tensor)
    tensor = value.detach() if is_tensor else torch.tensor(value, dtype=torch.float64)
    if op == "mean" and not tensor.is_floating_point():
        raise UserError(
            f"allreduce: cannot average {tensor.dtype} tensors. Pass op='sum', or convert with "
            "tensor.float()."
        )
    workers = process().groups.workers
    what = at_line("arignote.allreduce")
    no_exchange_warning.note_exchange()
    # All workers check all tensors, so that they raise the same error and none is left waiting.
    own = [list(tensor.shape), str(tensor.dtype)], isinstance(value, int)
    kinds, integers = zip(*workers.allgather_object(own, what), strict=True)
    if any(kind != kinds[0] for kind in kinds):
        raise UserError(f"allreduce: the workers passed different tensors: {list(kinds)}")
    # MPI cannot add booleans. Their sum in torch is their maximum.
    if op in ("min", "max") or tensor.dtype == torch.bool:
        stacked = torch.stack(allgather_object(tensor.cpu()))
        result = stacked.amin(0) if op == "min" else stacked.amax(0)
    else:
        wide = tensor.dtype
        if wide in (torch.float16, torch.bfloat16):
            # MPI has no 16-bit floats.
            wide = torch.float32
        result = tensor.to("cpu", wide, copy=True).contiguous()
        workers.allreduce_(result.view(-1), what)
        if op == "mean":
            result = result / workers.size
    if is_tensor:
        # Always copy, because a tensor that was passed to MPI as an array cannot be resized.
        return result.to(tensor.device, tensor.dtype, copy=True)
    # A worker that had no batch may pass the integer 0 where the others pass floats.
    if all(integers) and op != "mean":
        return int(result)
    return float(result)


def allgather_object[T](item: T) -> list[T]:
    """Gather every worker's `item` (any picklable object); return a list in order of ranks.

    Raises:
        LostWorkerError: a worker did not respond in time.
    """
    what = at_line("arignote.allgather_object")
    no_exchange_warning.note_exchange()
    return allgather_over(process().groups.workers, item, what)


def broadcast_object[T](item: T, source: int = 0) -> T:
    """Return the `item` (any picklable object) of worker `source` on every worker.

    Raises:
        LostWorkerError: a worker did not respond in time.
    """
    # The source often calls this in one branch of an `if`, and the others in the other branch.
    name = "arignote.broadcast_object"
    no_exchange_warning.note_exchange()
    return broadcast_over(process().groups.workers, item, source, at_line(name), name)
