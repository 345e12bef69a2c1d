"""Patches of DDP and torch.distributed that let Arignote take over gradient synchronization.

DDP keeps its constructor and forward pass. Only its reducer, the object that averages the
gradients, is replaced. The replacement is implemented in `drop_in/ddp`.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol

from arignote.base.internals import registry
from arignote.base.internals.autograd import is_in_backward
from arignote.base.internals.compiler import not_compiled
from arignote.base.internals.imports import after_import
from arignote.base.internals.patches import Change, Holder, Patch, patch_of_backward
from arignote.base.lazy import torch
from arignote.base.log import logger

NEEDLESS_CALLS = (
    # These only manage the buckets of torch's reducer.
    "_check_reducer_finalized",
    "_delay_all_reduce",
    "_rebuild_buckets",
    "_reset_state",
    "_set_manual_finalization_required",
    "_set_sparse_metadata",
    "_set_static_graph",
    "prepare_for_forward",
    # These only collect statistics.
    "_set_ddp_runtime_logging_sample_rate",
    "_set_uneven_input_join",
    "set_error_and_log",
    "set_runtime_stats_and_log",
)
"""Methods of DDP's reducer and logger that `_StandIn` can safely ignore.

Any other method that `_StandIn` does not implement is also ignored, but with a warning.
"""
UNSUPPORTED_CALLS = (
    # These are only called after `join()`, which is not supported.
    "_get_local_used_map",
    "_get_zeros_like_grad_buckets",
    "_push_all_rebuilt_params",
    "_run_comm_hook",
    # These implement private features of DDP.
    "_autograd_hook",
    "_install_post_backward_futures",
    "_remove_autograd_hooks",
    "_set_mixed_precision_param_dtype",
    "_set_optimizer_in_backward",
    "_update_process_group",
    # These are called by `_ddp_init_helper`, which we replace.
    "set_construction_data_and_log",
    "set_logger",
)
"""The other reducer and logger methods that DDP calls. A test checks that none is missing."""

BROADCAST_OF_WEIGHTS = "_broadcast_coalesced"
SAVER_MODULE = "torch.distributed.checkpoint.state_dict_saver"
SAVE = "a checkpoint save"
"""The name under which the collectives of `SAVER_MODULE` are reported."""
_COLLECTIVES = (
    "all_gather",
    "all_gather_coalesced",
    "all_gather_into_tensor",
    "all_gather_object",
    "all_gather_single",
    "all_reduce",
    "all_reduce_coalesced",
    "all_to_all",
    "all_to_all_single",
    "barrier",
    "broadcast",
    "broadcast_object_list",
    "destroy_process_group",
    "gather",
    "gather_into_tensor",
    "gather_object",
    "gather_single",
    "monitored_barrier",
    "reduce",
    "reduce_scatter",
    "reduce_scatter_single",
    "reduce_scatter_tensor",
    "scatter",
    "scatter_object_list",
)
ISEND = "isend"
_AMONG_SOME = (ISEND, "new_group", "recv", "recv_object_list", "send", "send_object_list")
_FUNCTIONAL_MODULE = "torch.distributed._functional_collectives"
_FUNCTIONAL = (
    "all_gather_into_tensor_coalesced",
    "all_gather_single",
    "all_gather_single_coalesced",
    "all_gather_tensor",
    "all_reduce",
    "all_reduce_coalesced",
    "all_to_all_single",
    "broadcast",
    "gather",
    "reduce",
    "reduce_scatter_single",
    "reduce_scatter_single_coalesced",
    "reduce_scatter_tensor",
    "reduce_scatter_tensor_coalesced",
    "scatter",
)


class Reducer(Protocol):
    """The interface of an object that replaces torch's gradient reducer in one DDP module."""

    def wrapped(self, syncs_buffers: bool) -> None:
        """Finish the setup after DDP's constructor has run. All ranks must call this."""

    def before_forward(self, inputs: Any) -> None:
        """Handle the start of a forward pass that has gradients enabled."""

    def after_forward(self, outputs: Any) -> None:
        """Handle the outputs of a forward pass that has gradients enabled."""

    def before_inference(self) -> None:
        """Handle the start of a forward pass without gradients."""

    def expect_backward(self) -> None:
        """Record that the gradients of the next backward pass must be synchronized."""

    def refuse_join(self) -> None:
        """Raise an error because the script uses `join()`, which needs torch's reducer."""

    def before_backward(self, roots: Any) -> None:
        """Handle the start of a backward pass, if this reducer is in `awaiting_backward`."""


class Collective(NamedTuple):
    """An intercepted call to a torch.distributed function, such as `all_reduce`."""

    name: str
    group: Any
    """None stands for the default group."""
    blocks: bool
    is_among_some: bool
    """Whether only some workers may make the call (like `send`), regardless of the group."""
    arguments: dict[str, Any]
    """The arguments of the call, by parameter name."""
    is_functional: bool = False
    """Whether this is a functional collective, which blocks only when its result is used."""

    @property
    def tensor(self) -> Any:
        """The call's tensor argument (for a gather, this worker's input), or None."""
        return self.arguments.get("self" if self.is_functional else "tensor")


awaiting_backward: weakref.WeakKeyDictionary[Reducer, None] = weakref.WeakKeyDictionary()
"""The reducers to notify of a backward pass, in an order that must match on all workers."""
_unknown_calls: set[str] = set()


class _StandIn:
    """An adapter that acts as DDP's reducer and logger, and forwards calls to a `Reducer`."""

    def __init__(self, reducer: Reducer, refuse: Callable[[str], None]) -> None:
        self.ours = reducer
        self._refuse = refuse

    def prepare_for_backward(self, outputs: object) -> None:
        self.ours.expect_backward()

    def _set_comm_hook_name(self, name: str) -> None:
        self._refuse(f"the communication hook {name}")

    def _set_forward_pass_work_handle(self, *_: object) -> None:
        self.ours.refuse_join()

    def _should_finalize_after_backward(self) -> bool:
        return True

    def _finalize_backward_manual(self) -> None:
        # Gradients are final once backward ends, so only a call during backward is a problem.
        if is_in_backward():
            _warn_of_call("finalize_backward() within a backward pass")

    def _get_ddp_logging_data(self) -> Any:
        return SimpleNamespace(strs_map={}, ints_map={})

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("__"):
            raise AttributeError(name)
        if name in NEEDLESS_CALLS:
            vars(self)[name] = _nothing  # DDP makes several of these calls in every step.
            return _nothing
        return functools.partial(_warn_of_call, name)


def _nothing(*_: object, **__: object) -> None:
    pass


def _warn_of_call(name: str, *_: object, **__: object) -> None:
    if name not in _unknown_calls and torch.distributed.get_rank() == 0:
        _unknown_calls.add(name)
        logger.warning(
            f"the script uses {name} on DDP's reducer, but Arignote replaces that reducer and "
            "ignores the call. Check your results against a run with plain DDP."
        )


def _ddp() -> Any:
    return torch.nn.parallel.DistributedDataParallel


def has_our_reducer(ddp: Any) -> bool:
    """Return whether a DDP module uses Arignote's reducer instead of torch's."""
    return type(vars(ddp).get("reducer")) is _StandIn


def can_replace_reducer() -> bool:
    """Return whether this torch's DDP has the private methods needed to replace its reducer."""
    helper, before, after = (
        getattr(_ddp(), name, None)
        for name in ("_ddp_init_helper", "_pre_forward", "_post_forward")
    )
    if helper is None or before is None or after is None:
        return False
    arms = "prepare_for_backward" in inspect.unwrap(after).__code__.co_names
    return arms and {"reducer", "logger"} <= set(inspect.unwrap(helper).__code__.co_names)


def patches_of_ddp(
    new_reducer: Callable[[Any], Reducer],
    after_backward: Callable[[], None],
    refuse: Callable[[str], None],
    is_ours: Callable[[dict[str, Any] | None], bool],
) -> list[Patch]:
    """Return the patches that give each DDP module the reducer `new_reducer(module)`.

    Args:
        refuse: raises an error for a feature that needs torch's reducer.
        is_ours: returns whether to replace the reducer. It receives the arguments of DDP's
            constructor, or None when the reducer itself is about to be created.
    """

    def wrap_constructor(original: Any) -> Any:
        @functools.wraps(original)
        def construct(ddp: Any, *arguments: Any, **options: Any) -> None:
            given = inspect.signature(original).bind(ddp, *arguments, **options)
            if not is_ours(given.arguments):
                original(ddp, *arguments, **options)
                return
            syncs = given.arguments.get("init_sync", True)
            # The rule synchronizes the initial weights, and sends only the tensors that differ.
            given.arguments["init_sync"] = False
            original(*given.args, **given.kwargs)
            has_own_choice = given.arguments.get("forward_sync_buffers") is not None
            syncs_buffers = has_own_choice or given.arguments.get("broadcast_buffers") is not False
            if not hasattr(ddp, "reducer") or getattr(ddp, "_use_python_reducer", False):
                refuse("a delayed or compiled all_reduce")
            ddp.reducer.ours.wrapped(syncs and syncs_buffers)

        return construct

    def wrap_helper(original: Any) -> Any:
        def give_reducer(ddp: Any, *arguments: Any, **options: Any) -> None:
            if is_ours(None):
                ddp.reducer = ddp.logger = not_compiled(_StandIn)(new_reducer(ddp), refuse)
            else:
                original(ddp, *arguments, **options)

        return give_reducer

    def wrap_forward(original: Any) -> Any:
        def before_forward(ddp: Any, /, *inputs: Any, **named: Any) -> Any:
            if type(vars(ddp).get("reducer")) is _StandIn:
                if torch.is_grad_enabled():
                    ddp.reducer.ours.before_forward((inputs, named))
                else:
                    ddp.reducer.ours.before_inference()
            return original(ddp, *inputs, **named)

        return not_compiled(before_forward)

    def wrap_outputs(original: Any) -> Any:
        def after_forward(ddp: Any, outputs: Any) -> Any:
            if type(vars(ddp).get("reducer")) is _StandIn and torch.is_grad_enabled():
                ddp.reducer.ours.after_forward(outputs)
            return original(ddp, outputs)

        return functools.wraps(original)(not_compiled(after_forward))

    def around_backward(original: Any, tensors: Any, *arguments: Any, **options: Any) -> None:
        for reducer in list(awaiting_backward):
            reducer.before_backward(tensors)
        original(tensors, *arguments, **options)
        # Reentrant activation checkpointing runs nested backward passes.
        if not is_in_backward():
            after_backward()

    return [
        patch_of_backward(around_backward),
        Patch(_ddp, "__init__", wrap_constructor),
        Patch(_ddp, "_ddp_init_helper", wrap_helper),
        Patch(_ddp, "_pre_forward", wrap_forward),
        Patch(_ddp, "_post_forward", wrap_outputs),
    ]


def patches_of_process_group(around: Callable[..., None]) -> list[Patch]:
    """Return patches that route `init_process_group` through `around(original, ...)`."""

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def init_process_group(*arguments: Any, **options: Any) -> None:
            around(original, *arguments, **options)

        return init_process_group

    owners = (lambda: torch.distributed, lambda: torch.distributed.distributed_c10d)
    return [Patch(owner, "init_process_group", wrap) for owner in owners]


def patches_of_collectives(around: Callable[[Collective, Callable[[], Any]], Any]) -> list[Change]:
    """Return patches that route each collective call through `around(collective, run)`."""
    names = (*_COLLECTIVES, *_AMONG_SOME, BROADCAST_OF_WEIGHTS)
    return [Change(functools.partial(_patch_later, around)), *_patches_of(names, around)]


def patches_of_barriers(around: Callable[[Collective, Callable[[], Any]], Any]) -> list[Patch]:
    """Return patches that route barriers and object collectives through `around`."""
    return _patches_of([one for one in _COLLECTIVES if "barrier" in one or "object" in one], around)


_around_waits: list[Callable[[Callable[[], Any]], Any]] = []


def observable_wait(original: Any) -> Callable[..., bool]:
    """Decorate the `wait` of a subclass of `Work`, so that `patch_of_waits` applies to it."""

    def wait(work: Any, *arguments: Any, **options: Any) -> Any:
        run = functools.partial(original.__get__(work), *arguments, **options)
        return _around_waits[-1](run) if _around_waits else run()

    return not_compiled(wait)


def patch_of_waits(around: Callable[[Callable[[], Any]], Any]) -> Change:
    """Return a patch that routes `Work.wait` of async collectives through `around(wait)`."""

    def make() -> Callable[[], None]:
        _around_waits.append(around)
        return Holder(lambda: _around_waits.remove(around), _wait_patch.hold().remove).remove

    return Change(make)


_wait_patch = Patch(lambda: torch.distributed.Work, "wait", observable_wait)


def _patches_of(names: Iterable[str], around: Callable[..., Any]) -> list[Patch]:
    dist: Any = torch.distributed
    patches = []
    for name in filter(vars(dist).__contains__, names):
        # The compiler recognizes collectives by their identity, so both modules share one wrapper.
        wrap = functools.cache(functools.partial(_wrap_collective, around, name))
        patches.append(Patch(lambda: dist, name, wrap))
        if name in vars(dist.distributed_c10d):
            patches.append(Patch(lambda: dist.distributed_c10d, name, wrap))
    return patches


def _wrap_collective(around: Callable[..., Any], name: str, original: Any) -> Any:
    # The function that is written in C++ has no signature.
    names = ["group"] if name == BROADCAST_OF_WEIGHTS else inspect.signature(original).parameters

    @functools.wraps(original)
    def collective(*arguments: Any, **options: Any) -> Any:
        if torch.compiler.is_compiling() or _is_faked() or _is_for_buffers(name):
            return original(*arguments, **options)
        given = dict(zip(names, arguments, strict=False)) | options
        blocks = not given.get("async_op")
        call = Collective(name, given.get("group"), blocks, name in _AMONG_SOME, given)
        return around(call, functools.partial(original, *arguments, **options))

    return collective


def _patch_later(around: Callable[..., Any]) -> Callable[[], None]:
    """Permanently patch the functional collectives and `async_save` once they are imported."""

    def patch_saver() -> None:
        module: Any = sys.modules[SAVER_MODULE]
        registry.replace(module, "async_save", _wrap_async_save(around, module.async_save))

    def patch_functional() -> None:
        module = sys.modules[_FUNCTIONAL_MODULE]
        for name in _FUNCTIONAL:
            if name in vars(module):
                registry.replace(
                    module, name, _wrap_functional(around, name, getattr(module, name))
                )

    after_import(SAVER_MODULE, patch_saver)
    after_import(_FUNCTIONAL_MODULE, patch_functional)
    return _nothing


def _wrap_async_save(around: Callable[..., Any], original: Any) -> Any:
    """Wrap `async_save` so that `around` sees each call as a single collective.

    The actual collectives of the save run in the background.
    """

    @functools.wraps(original)
    def async_save(*arguments: Any, **options: Any) -> Any:
        if not options.get("no_dist") and options.get("use_collectives", True):
            around(Collective(SAVE, options.get("process_group"), True, False, {}), _nothing)
        return original(*arguments, **options)

    return async_save


def _wrap_functional(around: Callable[..., Any], name: str, original: Any) -> Any:
    names = inspect.signature(original).parameters
    # The compiler follows a script into this wrapper, and cannot trace our lazy `torch`.
    is_compiling = torch.compiler.is_compiling

    @functools.wraps(original)
    def collective(*arguments: Any, **options: Any) -> Any:
        if is_compiling() or _is_faked():
            return original(*arguments, **options)
        given = dict(zip(names, arguments, strict=False)) | options
        group = _group_of(given.get("group"))
        if group is None:
            return original(*arguments, **options)
        call = Collective(name, group, False, False, given, is_functional=True)
        return around(call, functools.partial(original, *arguments, **options))

    return collective


def _is_faked() -> bool:
    """Return whether fake tensor mode is active, which `is_compiling` misses in torch 2.11."""
    core: Any = torch._C
    return core._get_dispatch_mode(core._TorchDispatchModeKey.FAKE) is not None


def _group_of(group: Any) -> Any:
    """Return the process group for a functional collective's `group`, or None for a rank list."""
    dist: Any = torch.distributed
    if isinstance(group, str):
        return dist.distributed_c10d._resolve_process_group(group)
    if isinstance(group, tuple) and isinstance(group[0], dist.DeviceMesh):
        return group[0].get_group(group[1])
    if isinstance(group, dist.DeviceMesh) and group.ndim == 1:
        return group.get_group()
    return group if isinstance(group, dist.ProcessGroup) else None


def _is_for_buffers(name: str) -> bool:
    """Return whether this call is a `_broadcast_coalesced` made by DDP and not by the script."""
    if name != BROADCAST_OF_WEIGHTS:
        return False
    return bool(sys._getframe(2).f_globals.get("__name__") == _ddp().__module__)


def has_run_forward(ddp: Any) -> bool:
    """Return whether a DDP wrapper has started a forward pass."""
    return bool(getattr(ddp, "_lazy_init_ran", False))


def default_store() -> Any:
    """Return the store of the default process group."""
    c10d: Any = torch.distributed.distributed_c10d
    return c10d._get_default_store()


def patch_of_optimizers(created: Callable[[Any], None]) -> Patch:
    """Return a patch that calls `created(optimizer)` for each new optimizer.

    Step hooks would come too late, because a GradScaler may skip the first step on one worker.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def construct(optimizer: Any, *arguments: Any, **options: Any) -> None:
            original(optimizer, *arguments, **options)
            created(optimizer)

        return construct

    return Patch(lambda: torch.optim.Optimizer, "__init__", wrap)


def broadcasts_buffers(ddp: Any) -> bool:
    """Return whether DDP is configured to broadcast rank 0's buffers in its forward pass."""
    return bool(vars(ddp).get("forward_sync_buffers", vars(ddp).get("broadcast_buffers")))


def stop_splitting_graphs(ddp: Any) -> None:
    """Hide `ddp` from `torch.compile`, which would split the graph at each gradient bucket."""
    ddp._inside_ddp_forward = nullcontext


def stop_broadcasting_buffers(ddp: Any) -> None:
    """Stop DDP from broadcasting buffers, so its forward pass does not wait for other workers."""
    ddp.modules_buffers = []
