"""Order the collectives of all NCCL communicators in this process to prevent deadlocks.

NCCL may deadlock unless all workers launch on their communicators in the same order, and each
collective finishes on the GPU before a collective on another communicator starts. A process has one
communicator for each attached module, and one for each process group of its script.

The script's calls have a consistent order, but gradient buckets that overlap with backward do not:
a worker whose batch skipped a layer launches them later. Nothing else may launch during an overlap.

- With several modules, or if the script uses torch's own NCCL backend, buckets wait for the end of
  backward (`may_overlap`).
- During backward, the collectives of our backend go through host memory (`is_taken`).

Asynchronous collectives are recorded here, so that the next collective can wait for them.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

from arignote.base import internals
from arignote.base.lazy import torch

modules: WeakSet[object] = WeakSet()
"""An object for each attached module that is on a GPU."""
overlaps: WeakSet[object] = WeakSet()
"""The objects that send gradient buckets with NCCL during backward. All workers add and remove an
entry together."""
running_exchanges: WeakKeyDictionary[object, Callable[[], object]] = WeakKeyDictionary()
"""For each background exchange, a function that makes the current stream wait for it."""
running_groups: WeakKeyDictionary[object, Callable[[], object]] = WeakKeyDictionary()
"""For each group of our backend, a function that waits for its last asynchronous collective."""
has_own_subgroup = False
"""Whether a subgroup has torch's NCCL backend, although the default group has ours."""


def has_unseen_group() -> bool:
    """Return whether the script uses PyTorch's NCCL backend, whose calls Arignote cannot track."""
    dist = torch.distributed
    return dist.is_initialized() and (has_own_subgroup or "nccl" in dist.get_backend_config())


def may_overlap() -> bool:
    """Return whether gradient buckets can safely be sent while the backward pass is running."""
    return len(modules) <= 1 and not has_unseen_group()


def is_taken() -> bool:
    """Return whether NCCL is currently reserved for gradient buckets during a backward pass."""
    return bool(overlaps) and internals.is_in_backward()


def follow_exchanges() -> None:
    """Make the current stream wait for all background exchanges that have been launched."""
    while running_exchanges:
        running_exchanges.popitem()[1]()


def follow_all() -> None:
    """Make the current stream wait for background exchanges and the script's async collectives."""
    follow_exchanges()
    while running_groups:
        running_groups.popitem()[1]()
