"""All-gather and broadcast Python objects with pickle. The workers of a job trust each other."""

from __future__ import annotations

import pickle

import numpy as np
import torch

from arignote.comm.base import Communicator


def allgather_over[T](comm: Communicator, item: T, what: str) -> list[T]:
    """All-gather a picklable `item` into a list in rank order. All ranks must call this."""
    return [pickle.loads(part) for part in _allgather_bytes(comm, pickle.dumps(item), what)]


def broadcast_over[T](comm: Communicator, item: T, source: int, what: str, call: str = "") -> T:
    """Broadcast a picklable `item` from rank `source`. All ranks must call this.

    See `Communicator.allreduce_scalars` for `what` and `call`.
    """
    mine = pickle.dumps(item) if comm.rank == source else b""
    received: T = pickle.loads(_allgather_bytes(comm, mine, what, call)[source])
    return received


def _allgather_bytes(comm: Communicator, mine: bytes, what: str, call: str = "") -> list[bytes]:
    """Gather bytes from all workers, ordered by rank."""
    lengths = [0.0] * comm.size
    lengths[comm.rank] = len(mine)
    ends = np.cumsum(comm.allreduce_scalars(lengths, what, call).astype(np.int64))
    everything = np.zeros(ends[-1], dtype=np.uint8)
    start = ends[comm.rank] - len(mine)
    everything[start : start + len(mine)] = np.frombuffer(mine, dtype=np.uint8)
    # Each byte is nonzero on at most one worker, so summing the buffers concatenates the parts.
    comm.allreduce_(torch.from_numpy(everything), what)
    return [part.tobytes() for part in np.split(everything, ends[:-1])]
