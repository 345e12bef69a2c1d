"""Extend DeepSpeed's weight broadcasts to all hosts when ZeRO runs within each host.

DeepSpeed broadcasts weights over the group that partitions them: in an engine's constructor, under
`zero.Init` and its `Module.apply`, and at the end of `GatheredParameters`. In plain DeepSpeed that
group contains all workers. So before each such broadcast, the source sends the weights to its
*peers*, the same local rank on the other hosts. Every save makes these broadcasts too, so the peers
first compare checksums.

Under `trickle` the checksums always differ, so only what the source has modified is sent. While
`auto` is deciding, such a modification keeps the script on `qsgd`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from arignote.base.checksums import checksum_of
from arignote.base.internals import deepspeed
from arignote.comm.waiting import say
from arignote.drop_in.auto.step_hooks import open_trials
from arignote.drop_in.qsgd.start import broadcast_differing_
from arignote.drop_in.tracking import collectives
from arignote.drop_in.unsupported import equal_weights_rule
from arignote.drop_in.zero import hosts
from arignote.drop_in.zero.switch import EngineWatch
from arignote.session.process import process

_WHAT = "DeepSpeed's broadcast of weights"
_writers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
"""The `modifier_rank` of each `GatheredParameters` whose parameters lie within the hosts."""
_writer: list[int] = []
"""The `modifier_rank` of the `GatheredParameters` context that is currently exiting."""
_checksums: WeakKeyDictionary[Any, list[int]] = WeakKeyDictionary()
"""The checksums of the parameters that each context has gathered on the source, if needed."""
_steps_with_writes: set[int] = set()
"""The first two steps under `trickle` after which modified parameters had to be sent."""
_unmodified: set[int] = set()
"""The addresses of the parameters that the source has only read, in the context that is ending."""


@functools.cache
def install() -> None:
    """Patch DeepSpeed's `broadcast` and `GatheredParameters` for per-host partitioning."""
    deepspeed.replace("broadcast", _broadcast)
    deepspeed.replace("GatheredParameters.__init__", _gather)
    deepspeed.replace("GatheredParameters.__enter__", _start_gathering)
    deepspeed.replace("GatheredParameters.__exit__", _end_gathering)


def take_from_(source: int, tensors: Sequence[Tensor], device: torch.device) -> None:
    """Broadcast differing `tensors` from rank `source` to the same local rank on the other hosts.

    All ranks of that cross-host group must call this.
    """
    if tensors:
        broadcast_differing_(tensors, source, hosts.grid().peers, device)


def _broadcast(
    original: Callable[..., Any],
    tensor: Tensor,
    src: int,
    group: Any = None,
    *more: Any,
    **named: Any,
) -> Any:
    if not hosts.is_of_host(group):
        return original(tensor, src, group, *more, **named)
    grid = hosts.grid()
    # DeepSpeed passes this host's first rank where it means global rank 0.
    source = _writer[-1] if _writer else 0 if src == grid.own[0] else src
    place = _place_of(source)
    is_carrier = grid.own[place] == dist.get_rank() and tensor.data_ptr() not in _unmodified
    carried = [tensor] if is_carrier else []
    hosts.run_collective(_WHAT, functools.partial(take_from_, source, carried, tensor.device))
    return original(tensor, grid.own[place], group, *more, **named)


def _place_of(rank: int) -> int:
    return {its: at for ranks in hosts.grid().ranks for at, its in enumerate(ranks)}[rank]


def _gather(
    original: Callable[..., None],
    context: Any,
    params: Any,
    modifier_rank: int | None = None,
    fwd_module: Any = None,
    enabled: bool = True,
) -> None:
    """Wrap `GatheredParameters.__init__` to convert the global `modifier_rank` to a local rank."""
    if enabled and modifier_rank:
        params = [params] if isinstance(params, Tensor) else list(params)
        if any(hosts.is_of_host(deepspeed.group_of(parameter)) for parameter in params):
            _writers[context], modifier_rank = modifier_rank, _place_of(modifier_rank)
    original(context, params, modifier_rank, fwd_module, enabled)


def _start_gathering(original: Callable[..., Any], context: Any) -> Any:
    result = original(context)
    is_writing = context.enabled and context.src_rank is not None
    if (
        is_writing
        and (process().rules_without_session or _watches())
        and hosts.is_of_host(deepspeed.group_of(context.params[0]))
    ):
        _checksums[context] = _checksums_on_source(context)
    return result


def _watches() -> list[EngineWatch]:
    """Return the watches of the engines that `auto` may still switch to `trickle`."""
    return [trial.watch for trial in open_trials if isinstance(trial.watch, EngineWatch)]


def _checksums_on_source(context: Any) -> list[int]:
    is_source = dist.get_rank() == _writers.get(context, 0)
    return [checksum_of([parameter]) for parameter in context.params if is_source]


def _look_for_writes(context: Any) -> None:
    pairs = zip(_checksums.pop(context), _checksums_on_source(context), strict=True)
    own = [before == after for before, after in pairs]
    if not all(own):
        for watch in _watches():
            watch.on_write()
    if not process().rules_without_session:
        return
    # If only some hosts are saving, the others must learn that this worker is waiting for them.
    if collectives.progress is not None:
        collectives.progress.before_collective(str(collectives.place_of("GatheredParameters")))
    gather = functools.partial(process().groups.workers.allgather_object, own, _WHAT)
    are_same = hosts.run_collective(_WHAT, gather)[_writers.get(context, 0)]
    _unmodified.update(parameter.data_ptr() for parameter in compress(context.params, are_same))
    if not all(are_same):
        _warn_about_repeated_writes(process().rules_without_session[-1].rule.steps)


def _warn_about_repeated_writes(step: int) -> None:
    if len(_steps_with_writes) < 2:
        _steps_with_writes.add(step)
        if len(_steps_with_writes) == 2 and dist.get_rank() == 0:
            say(
                "the script keeps modifying parameters inside GatheredParameters, and with trickle "
                "they are sent uncompressed each time. The speedup estimate leaves out this "
                "traffic. If it occurs in most steps, as with a moving average of the model, use "
                f"{equal_weights_rule()} instead."
            )


def _end_gathering(original: Callable[..., Any], context: Any, *error: Any) -> Any:
    _writer[:] = [_writers[context]] if context in _writers else []
    try:
        if context in _checksums:
            _look_for_writes(context)
        return original(context, *error)
    finally:
        _writer.clear()
        _unmodified.clear()
