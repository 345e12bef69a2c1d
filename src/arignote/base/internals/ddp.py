"""What `arignote run --rule` changes in DistributedDataParallel; see `compat/ddp`.

DDP keeps its constructor and its forward pass. It only gets another reducer, the object that would
average its gradients.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Protocol

from arignote.base.internals.compiler import not_compiled
from arignote.base.internals.patches import Patch
from arignote.base.lazy import torch


class Taker(Protocol):
    """Takes over the exchange of one DDP module."""

    def wrapped(self, syncs_buffers: bool) -> None:
        """DDP's constructor has ended; collective."""

    def before_forward(self, inputs: Any) -> None:
        """A forward pass with gradients begins."""

    def expect_backward(self) -> None:
        """DDP would average the gradients of the next backward pass."""

    def refuse(self, feature: str) -> None:
        """Raise an error, because the script uses something that needs torch's reducer."""


class _Reducer:
    """Stands for both DDP's reducer and its logger. What it does not define does nothing."""

    def __init__(self, taker: Taker) -> None:
        self.taker = taker

    def prepare_for_backward(self, outputs: object) -> None:
        self.taker.expect_backward()

    def _set_comm_hook_name(self, name: str) -> None:
        self.taker.refuse(f"the communication hook {name}")

    def _set_forward_pass_work_handle(self, *_: object) -> None:
        self.taker.refuse("join()")

    def _get_ddp_logging_data(self) -> Any:
        return SimpleNamespace(strs_map={}, ints_map={})

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("__"):
            raise AttributeError(name)
        return _nothing


def _nothing(*_: object, **__: object) -> None:
    pass


def _ddp() -> Any:
    return torch.nn.parallel.DistributedDataParallel


def can_take_over_ddp() -> bool:
    """Return whether DDP still creates and calls its reducer where we expect that."""
    helper, before, after = (
        getattr(_ddp(), name, None)
        for name in ("_ddp_init_helper", "_pre_forward", "_post_forward")
    )
    if helper is None or before is None or after is None:
        return False
    arms = "prepare_for_backward" in inspect.unwrap(after).__code__.co_names
    return arms and {"reducer", "logger"} <= set(inspect.unwrap(helper).__code__.co_names)


def patches_of_ddp(new_taker: Callable[[Any], Taker]) -> list[Patch]:
    """Return the patches that give each DDP module the reducer `new_taker(module)`."""

    def wrap_constructor(original: Any) -> Any:
        @functools.wraps(original)
        def construct(ddp: Any, *arguments: Any, **options: Any) -> None:
            given = inspect.signature(original).bind(ddp, *arguments, **options)
            syncs = given.arguments.get("init_sync", True)
            # The rule does that, and sends only the tensors that differ.
            given.arguments["init_sync"] = False
            original(*given.args, **given.kwargs)
            has_own_choice = given.arguments.get("forward_sync_buffers") is not None
            syncs_buffers = has_own_choice or given.arguments.get("broadcast_buffers") is not False
            if not hasattr(ddp, "reducer") or getattr(ddp, "_use_python_reducer", False):
                new_taker(ddp).refuse("a delayed or compiled all_reduce")
            ddp.reducer.taker.wrapped(syncs and syncs_buffers)

        return construct

    def wrap_helper(original: Any) -> Any:
        def give_reducer(ddp: Any, *_: object, **__: object) -> None:
            ddp.reducer = ddp.logger = not_compiled(_Reducer)(new_taker(ddp))

        return give_reducer

    def wrap_forward(original: Any) -> Any:
        def before_forward(ddp: Any, /, *inputs: Any, **named: Any) -> Any:
            if torch.is_grad_enabled():
                ddp.reducer.taker.before_forward((inputs, named))
            return original(ddp, *inputs, **named)

        return not_compiled(before_forward)

    return [
        Patch(_ddp, "__init__", wrap_constructor),
        Patch(_ddp, "_ddp_init_helper", wrap_helper),
        Patch(_ddp, "_pre_forward", wrap_forward),
    ]


def patches_of_process_group(around: Callable[..., None]) -> list[Patch]:
    """Return the patches that turn `init_process_group(...)` into `around(original, ...)`."""

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def init_process_group(*arguments: Any, **options: Any) -> None:
            around(original, *arguments, **options)

        return init_process_group

    owners = (lambda: torch.distributed, lambda: torch.distributed.distributed_c10d)
    return [Patch(owner, "init_process_group", wrap) for owner in owners]


def default_store() -> Any:
    """Return the store of the default process group."""
    c10d: Any = torch.distributed.distributed_c10d
    return c10d._get_default_store()


def patch_of_optimizers(created: Callable[[Any], None]) -> Patch:
    """Return the patch that tells `created` of each new optimizer.

    Step hooks would come too late, because a GradScaler may skip the first step on one worker.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def construct(optimizer: Any, *arguments: Any, **options: Any) -> None:
            original(optimizer, *arguments, **options)
            created(optimizer)

        return construct

    return Patch(lambda: torch.optim.Optimizer, "__init__", wrap)


def broadcast_buffers_of(ddp: Any) -> None:
    """Give all workers worker 0's buffers, as DDP does before a forward pass; collective."""
    if ddp.modules_buffers:
        ddp._sync_buffers()


def stop_broadcasting_buffers(ddp: Any) -> None:
    """Let DDP's forward pass leave the buffers alone, and so wait for nobody."""
    ddp.modules_buffers = []
