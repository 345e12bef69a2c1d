"""Broadcast the buffers that DDP's own broadcast cannot handle, under the `bsp` rule.

DDP copies raw bytes. That is wrong if the workers keep a buffer in different dtypes, and a tensor
subclass may have no bytes of its own.
"""

from __future__ import annotations

import weakref
from typing import Any

from arignote.base import internals
from arignote.base.internals.ddp import stop_broadcasting_buffers
from arignote.drop_in.ddp.buffers import broadcast_at_start
from arignote.replica.buffers import buffers_of
from arignote.replica.constants import local_checksum
from arignote.session.process import process

_WHAT = "the broadcast of buffers"
_checksums: weakref.WeakKeyDictionary[Any, dict[str, int]] = weakref.WeakKeyDictionary()
"""The checksums of each DDP wrapper's buffers after their last broadcast, by name."""


def take_over(ddp: Any) -> None:
    """Broadcast tensor subclasses and buffers with mismatched dtypes in place of DDP.

    They are broadcast whenever they have changed. All ranks must call this.
    """
    found = buffers_of(ddp.module).items()
    buffers = {name: buffer for name, buffer in found if name not in ddp.parameters_to_ignore}
    own = {
        name: str(buffer.dtype)
        for name, buffer in buffers.items()
        if not internals.is_wrapper(buffer)
    }
    by_worker = process().groups.workers.allgather_object(own, _WHAT)
    names = []
    for name in buffers:
        dtypes = {theirs[name] for theirs in by_worker if name in theirs}
        if len(dtypes) != 1:
            names.append(name)
    if not names:
        return
    _checksums[ddp] = dict.fromkeys(names, 0)
    # DDP may know a shared buffer by another of its names.
    taken = {id(buffers[name]) for name in names}
    ddp.parameters_to_ignore |= {
        n for n, buffer in ddp.module.named_buffers() if id(buffer) in taken
    }
    if len(names) == len(buffers):
        # DDP's broadcast fails if it has no buffers left to send.
        stop_broadcasting_buffers(ddp)
    ddp.register_forward_pre_hook(_before_forward)


@internals.not_compiled
def _before_forward(ddp: Any, inputs: object) -> None:
    if ddp not in _checksums or not ddp.require_forward_param_sync:
        return
    checksums = _checksums[ddp]
    buffers = {name: buffer for name, buffer in buffers_of(ddp.module).items() if name in checksums}
    has_changed = any(local_checksum(buffer) != checksums[name] for name, buffer in buffers.items())
    comm = process().groups.workers
    if comm.allreduce_scalars([has_changed], _WHAT)[0]:
        broadcast_at_start(list(buffers.values()), comm)
        checksums.update({name: local_checksum(buffer) for name, buffer in buffers.items()})
