"""Keep the collectives of all NCCL communicators of this process in one order.

NCCL may deadlock unless all workers launch on their communicators in the same order, and each
collective has ended on the GPU before that of another communicator begins. A process has one
communicator for each attached module, and one for each process group of its script.

The script's calls have one order, but the buckets of an overlap do not: a worker whose batch has
skipped a layer launches them later than the others. So nothing else may launch during an overlap.

- With several modules, or beside a group of torch's own NCCL backend, buckets wait for the end of
  backward (`may_overlap`).
- During backward, the collectives of our backend go through host memory (`is_taken`).

A collective that its caller has not waited for is noted here, and the next one follows it.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

from arignote.base import internals
from arignote.base.lazy import torch

modules: WeakSet[object] = WeakSet()
"""An object for each attached module that is on a GPU."""
overlaps: WeakSet[object] = WeakSet()
"""The overlaps whose buckets travel by NCCL. All workers add and remove one together."""
running_exchanges: WeakKeyDictionary[object, Callable[[], object]] = WeakKeyDictionary()
"""For each background exchange, a function that lets the current stream wait for it."""
running_groups: WeakKeyDictionary[object, Callable[[], object]] = WeakKeyDictionary()
"""The same for the last asynchronous collective of each group of our backend."""
has_own_subgroup = False
"""Whether a subgroup has torch's NCCL backend, although the default group has ours."""


def has_unseen_group() -> bool:
    """Return whether the script uses torch's own NCCL backend, whose launches we do not see."""
    dist = torch.distributed
    return dist.is_initialized() and (has_own_subgroup or "nccl" in dist.get_backend_config())


def may_overlap() -> bool:
    """Return whether buckets may be launched while backward runs."""
    return len(modules) <= 1 and not has_unseen_group()


def is_taken() -> bool:
    """Return whether buckets may be launched at this moment; it is the same on all workers."""
    return bool(overlaps) and internals.is_in_backward()


def follow_exchanges() -> None:
    """Let the current stream wait for the background exchanges that have been launched."""
    while running_exchanges:
        running_exchanges.popitem()[1]()


def follow_all() -> None:
    """Let the current stream wait for those, and for the script's asynchronous collectives."""
    follow_exchanges()
    while running_groups:
        running_groups.popitem()[1]()
