"""Let functional collectives, with which FSDP scripts often log and clip, count like the others."""

from __future__ import annotations

import functools
import inspect
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh

from arignote.base.internals.ddp import Collective
from arignote.base.internals.fsdp import replace_functional_collectives
from arignote.ddp import collectives

_signature = functools.cache(inspect.signature)


def install() -> None:
    """Patch torch for good."""
    replace_functional_collectives(_call)


def _call(original: Any, /, *arguments: Any, **options: Any) -> Any:
    if torch.compiler.is_compiling():
        return original(*arguments, **options)
    given = _signature(original).bind(*arguments, **options).arguments
    group = given["group"]
    if isinstance(group, tuple):
        group = group[0].get_group(group[1])
    elif isinstance(group, DeviceMesh):
        group = group.get_group()
    run = functools.partial(original, *arguments, **options)
    if not isinstance(group, torch.distributed.ProcessGroup):
        return run()
    return collectives.call(Collective(original.__name__, group, False, False, given["self"]), run)
