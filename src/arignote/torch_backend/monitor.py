"""Implements `monitored_barrier`, in which rank 0 reports the ranks that do not arrive in time.

The error messages start with the same text as Gloo's, because scripts match on that text.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from arignote.base.errors import LostWorkerError
from arignote.comm.base import Request
from arignote.comm.group import GroupCommunicator

_TAG = 3
"""A separate tag from the collectives, because this barrier does not queue behind them."""
_WHAT = "monitored_barrier"


def monitored_barrier(
    comm: GroupCommunicator, seconds: float, group_seconds: float, wait_all_ranks: bool
) -> None:
    """Wait until all ranks reach the barrier, and raise an error that names a rank that is late.

    Args:
        seconds: how long rank 0 waits for the other ranks.
        group_seconds: how long the other ranks wait for rank 0, which may arrive much later.
        wait_all_ranks: whether to name all members that are late, and not only the first.

    Raises:
        LostWorkerError: a member did not arrive in time.
    """
    nothing = torch.empty(0, device="cpu")
    first_late = torch.zeros(1, dtype=torch.int64, device="cpu")
    if comm.rank:
        requests = [comm.send(nothing, 0, _TAG), comm.receive(first_late, 0, _TAG)]
        if _wait_for_peers(comm, requests, max(seconds, group_seconds)) or first_late:
            raise LostWorkerError(
                f"Rank {comm.rank} successfully reached monitoredBarrier, but received errors "
                f"while waiting for send/recv from rank 0: {comm.peers[int(first_late)]} was late"
            )
        return
    others = range(1, comm.size)
    late = _wait_for_peers(comm, [comm.receive(nothing, other, _TAG) for other in others], seconds)
    first_late += min(late, default=0)
    _wait_for_peers(comm, [comm.send(first_late, other, _TAG) for other in others], seconds)
    if not seconds:
        raise LostWorkerError(
            "Rank 0 timed out in monitoredBarrier after 0 ms. Increase the timeout."
        )
    if late:
        named = late if wait_all_ranks else late[:1]
        raise LostWorkerError(
            f"Rank{'s' if wait_all_ranks else ''} {', '.join(map(str, named))} failed to pass "
            f"monitoredBarrier in {seconds * 1000:.0f} ms: check "
            + ", ".join(str(comm.peers[rank]) for rank in named)
        )


def _wait_for_peers(
    comm: GroupCommunicator, requests: Sequence[Request], seconds: float
) -> list[int]:
    """Wait up to `seconds` for the requests, and return the ranks whose requests timed out."""
    peers = [request.peer for request in requests]
    comm.wait_at_most(seconds, lambda: all(one.done() for one in requests), _WHAT, peers)
    late = [request.peer for request in requests if not request.done()]
    if late:
        comm.abandon(requests)
    return late
