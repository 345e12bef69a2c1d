"""Reject collectives and sends whose tensor sizes differ between workers due to `--shares`.

Gloo would abort or leave a part of the tensor unwritten, and NCCL may hang.

The check must not block if the call does not, because two workers may each post a receive before
they send. So the first worker to reach a call writes its size to the group's store and continues. A
later worker with a different size stops before making the call. Only in a gather or all-reduce over
all workers do they exchange sizes directly, which is faster and gives every worker the error.
"""

from __future__ import annotations

import json
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.base.internals.sizes import RECEIVES, SENDS, Call, store_of
from arignote.drop_in.tracking import collectives
from arignote.session import changed_batches

_WAITING = ("all_gather", "all_gather_into_tensor", "all_gather_single", "all_reduce", "gather")
_KEYS = 1024
"""The number of store keys that a channel cycles through, so that the store does not grow. A worker
that is this many calls behind another worker is not checked. The value is not tuned.
"""
_REFUSAL = "arignote/sizes/refusal"


class Claim(NamedTuple):
    """The tensor size and batch size with which one worker enters a communication call."""

    shape: Sequence[int]
    nbytes: int
    batch: int
    """The worker's batch size; 0 unless `--shares` has changed it."""


class Channel:
    """A sequence of calls on one process group that the workers match up by their order."""

    def __init__(self) -> None:
        self.calls = 0
        self.is_in_order = True
        """False after a receive from any worker, which may or may not have used this channel."""
        self._stored: dict[str, str] = {}

    def first_claim(self, store: Any, name: str, own: Claim) -> Claim:
        """Return the tensor size registered by the first worker to reach the current call."""
        key = f"arignote/sizes/{name}/{self.calls % _KEYS}"
        try:
            found = store.compare_set(key, self._stored.get(key, ""), json.dumps([self.calls, own]))
        except RuntimeError:
            # The worker that hosted the store has exited, which is harmless for the others.
            self.is_in_order = False
            return own
        self._stored[key] = found.decode()
        number, claim = json.loads(found)
        return Claim(*claim) if number == self.calls else own


_channels: weakref.WeakKeyDictionary[Any, dict[str, Channel]] = weakref.WeakKeyDictionary()
_inside: set[int] = set()
"""The ids of threads that are inside a checked call, so that nested calls are skipped."""


@internals.not_compiled
def checked(call: Call, run: Callable[[], Any]) -> Any:
    """Check that the workers' tensor sizes for `call` match, and then return `run()`.

    Raises:
        UserError: the workers have different sizes.
    """
    thread = threading.get_ident()
    if thread in _inside or call.group is None or collectives.is_within_rule():
        return run()
    _inside.add(thread)
    try:
        _check(call)
        try:
            return run()
        except RuntimeError:
            if line := _refusal_of_another_worker(call):
                raise UserError(line) from None
            raise
    finally:
        _inside.remove(thread)


def _check(call: Call) -> None:
    changed = changed_batches.current
    store = store_of(call.group)
    comm = collectives.communicator_of_call() if call.name in _WAITING else None
    for name, size in call.sizes().items():
        channel = _channels.setdefault(call.group, defaultdict(Channel))[name]
        channel.calls += 1
        if size is None:
            channel.is_in_order = False
        if changed is None or size is None or not (size.shape or changed.has_single_sample):
            continue
        own = Claim(*size, changed.own_samples)
        if comm is not None:
            first, *others = (Claim(*fields) for fields in comm.allgather_object(own, call.name))
        elif store is not None and channel.is_in_order:
            first = channel.first_claim(store, name, own)
            others = [own]
        else:
            continue
        for other in others:
            if other.nbytes == first.nbytes or not (first.batch or other.batch):
                continue
            place = collectives.place_of(call.name)
            if _may_be_spare_room(call, first, other):
                changed.warn(
                    f"the tensor sent in {place} is smaller than the tensor that receives it. If "
                    "its size depends on the batch size, either pad it to a fixed size or leave "
                    "out the shares."
                )
                continue
            line = (
                f"{place} was called with shapes {tuple(first.shape)} and {tuple(other.shape)} on "
                "different workers, because --shares gives the workers different batch sizes. Pass "
                "sums or padded tensors to this call, or leave out the shares."
            )
            if comm is None:
                store.set(_REFUSAL, line)
            raise UserError(line)


def _may_be_spare_room(call: Call, theirs: Claim, own: Claim) -> bool:
    """Return whether a size mismatch may just be an oversized receive buffer, which gloo allows."""
    if call.name not in SENDS + RECEIVES or not call.given["tensor"].is_cpu:
        return False
    fits = (own.nbytes < theirs.nbytes) == (call.name in SENDS)
    return fits and own.nbytes * theirs.batch != theirs.nbytes * own.batch


def _refusal_of_another_worker(call: Call) -> str:
    """Return the size mismatch error that another worker left in the store, or ""."""
    store = store_of(call.group)
    with suppress(RuntimeError):
        if store is not None and store.check([_REFUSAL]):
            return str(store.get(_REFUSAL).decode())
    return ""
