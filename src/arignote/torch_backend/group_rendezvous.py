"""Rendezvous for a new process group: its ranks find each other through the store and connect."""

from __future__ import annotations

import json
import time
import zlib
from typing import Any

from arignote.base.errors import LostWorkerError, UserError
from arignote.comm.gloo import GlooCommunicator
from arignote.comm.gloo_group import GlooGroup
from arignote.comm.group import GroupCommunicator
from arignote.comm.mpi_group import MPIGroup
from arignote.comm.process_groups import require_mpi
from arignote.session.process import process

_TAGS = 32767
"""MPI guarantees tags up to 32767."""
_MIN_CONNECT_SECONDS = 60.0
"""The minimum timeout for connecting, once all members have announced themselves."""


def connect(
    store: Any, ranks: list[int], rank: int, name: str, seconds: float
) -> GroupCommunicator:
    """Create the communicator for a new process group, whose ranks may differ from MPI's.

    Args:
        ranks: torch's global ranks of the members, which must be the same on all of them.
        rank: this worker's index in `ranks`.

    Raises:
        UserError: the members were not started together by MPI, or create different groups.
        LostWorkerError: not all members create the group.
    """
    workers = process().groups.workers
    if isinstance(workers, GlooCommunicator) and workers.is_forwarded:
        messages = workers.messages_of_script
        assert messages is not None
        own = json.dumps([workers.rank, next(messages.numbers)])
        notes = [json.loads(one) for one in announce(store, ranks, rank, own, seconds, name)]
        peers = tuple(workers.peers[worker] for worker, _ in notes)
        group = GlooGroup(messages, rank, peers, [number for _, number in notes], seconds)
        group.link_rate = workers.link_rate
        group.barrier("the creation of a group")
        return _connected(group, store, ranks[rank])
    require_mpi(workers, 'the backend "arignote"', 'use "gloo" or "nccl"')
    known = {str(peer): peer.rank for peer in workers.peers}
    members: list[str] = []
    if len(ranks) <= workers.size:
        members = announce(store, ranks, rank, str(workers.peers[workers.rank]), seconds, name)
    if not members or not known.keys() >= set(members):
        raise UserError(
            f"torch.distributed was initialized with rank {ranks[rank]} and world size "
            f"{len(ranks)}, but MPI started this process as rank {workers.rank} of {workers.size}. "
            f"Launch the script with `arignote run -n {len(ranks)} SCRIPT`, or use mpirun with "
            'init_method="mpi://".'
        )
    tag = zlib.crc32(name.encode()) % _TAGS
    comm = MPIGroup([known[member] for member in members], tag, max(seconds, _MIN_CONNECT_SECONDS))
    return _connected(comm, store, ranks[rank])


def _connected(comm: GroupCommunicator, store: Any, worker: int) -> GroupCommunicator:
    """Finish the rendezvous by deleting this worker's key from the store and running a barrier."""
    # After `destroy_process_group`, the next group may get the same name and the same store.
    store.delete_key(_key(worker))
    comm.barrier("the creation of a group")
    return comm


def announce(
    store: Any, ranks: list[int], rank: int, identity: str, seconds: float, name: str
) -> list[str]:
    """Wait, with a timeout, until all ranks have announced themselves in the store.

    MPI itself would wait forever for a rank that never creates the group.

    Returns:
        The `identity` of each member.
    """
    keys = [_key(worker) for worker in ranks]
    store.set(keys[rank], json.dumps([ranks, identity]))
    deadline = time.monotonic() + max(seconds, 1.0)
    while not store.check(keys):
        if time.monotonic() > deadline:
            missing = [str(worker) for worker in ranks if not store.check([_key(worker)])]
            store.delete_key(keys[rank])
            raise LostWorkerError(
                f"workers {', '.join(missing)} did not create the process group {name!r} (ranks "
                f"{ranks}) within {seconds:g} s. All members of a group must call new_group."
            )
        time.sleep(0.001)
    notes = [json.loads(store.get(key)) for key in keys]
    for worker, (theirs, _) in zip(ranks, notes, strict=True):
        if theirs != ranks:
            raise UserError(
                f"new_group: worker {ranks[rank]} is creating a group with ranks {ranks}, but "
                f"worker {worker} is creating a group with ranks {theirs}. All workers must create "
                "the same groups in the same order."
            )
    return [member for _, member in notes]


def _key(worker: int) -> str:
    return f"member {worker}"
