"""Patches that register Arignote's communication hook on DDP's reducer, for `drop_in/qsgd`.

A hook from the script takes precedence, unless it only casts the gradients to 16 bits. A reducer
accepts only one hook, and Accelerate, Lightning and DDP register theirs after the constructor, so
ours is registered in the first forward pass. It is registered directly on the reducer, because the
DDP module would pickle it.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from arignote.base.internals.assumptions import assumption, works
from arignote.base.internals.compiler import not_compiled
from arignote.base.internals.ddp import has_our_reducer
from arignote.base.internals.patches import Patch
from arignote.base.lazy import torch

HOOKS = "how DDP takes a communication hook"
CommHook = Callable[[Any], Any]
"""Takes a gradient bucket, and returns a future of its mean across workers."""


class Wrapper:
    """Gives a communication hook access to its DDP module, without creating a reference cycle."""

    def __init__(self, ddp: Any) -> None:
        self._ddp = weakref.proxy(ddp)
        self._reference = weakref.ref(ddp)
        self.name = f"DDP({type(ddp.module).__name__})"
        self.group = ddp.process_group
        self.device: torch.device = ddp.device
        self.skips_buckets = bool(getattr(ddp, "skip_all_reduce_unused_params", False))

    @property
    def ddp(self) -> Any:
        """The DDP module, which is always alive while its reducer runs."""
        return self._reference()

    @property
    def divides_by_active_workers(self) -> bool:
        """Whether the gradient mean under `join()` excludes workers that have no batches left."""
        join = self._ddp._join_config
        counts = join.enable and join.is_first_joinable
        return bool(counts and not self._ddp._divide_by_initial_world_size)


def averaged_parameters(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Return the parameters whose gradients DDP will average. The others may differ by worker."""
    return [one for one in common_parameters(module).values() if one.requires_grad]


def common_parameters(module: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """Return a module's named parameters, except for those that DDP is set to ignore."""
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    return {name: one for name, one in module.named_parameters() if name not in ignored}


def group_among(arguments: dict[str, Any]) -> Any:
    """Return the process group in DDP's constructor arguments, or None for the default group."""
    mesh = arguments.get("device_mesh")
    if mesh is not None and mesh.ndim == 1:
        return mesh.get_group()
    return arguments.get("process_group")


class Rule(Protocol):
    """The callbacks that a synchronization rule implements to hook into DDP's own reducer."""

    def is_running(self) -> bool:
        """Return whether this rule applies to DDP modules that are created now."""

    def before_constructor(self, arguments: dict[str, Any]) -> None:
        """Inspect or modify the `arguments` of DDP's constructor before it runs."""

    def after_constructor(self, wrapper: Wrapper) -> None:
        """Set up a newly constructed (not copied) DDP module. All ranks must call this."""

    def to_broadcast(self, tensors: Sequence[torch.Tensor], group: Any) -> Sequence[torch.Tensor]:
        """Return the subset of `tensors` that DDP must broadcast. All ranks must call this."""

    def hook_for(self, wrapper: Wrapper) -> CommHook | None:
        """Return the communication hook for a DDP module, or None to use no hook.

        This is called when the module is first used, which may happen on only one worker.
        """

    def may_compress(self, wrapper: Wrapper) -> bool:
        """Return whether the rule's hook is allowed to compress a DDP module's gradients."""

    def after_new_reducer(self, ddp: Any, old: Any) -> None:
        """Carry state over from the reducer `old`, which a reducer with other buckets replaces."""

    def stays_plain(self, wrapper: Wrapper, reason: str) -> None:
        """Handle a DDP module that cannot use Arignote's hook for the given `reason`."""

    def send_buffers(self, send: Callable[[], None]) -> None:
        """Run DDP's broadcast of the module's buffers by calling `send`."""

    def broadcast_buffers(
        self,
        ddp: Any,
        buffers: Mapping[str, torch.Tensor],
        send: Callable[[list[torch.Tensor]], None],
    ) -> None:
        """Make `buffers` equal on all ranks, by calling `send` with the tensors to broadcast.

        All ranks call this, including those that skip `send_buffers` under `join()`.
        """


class _Slot:
    """Holds a reducer's communication hook, so that a later hook from the script can replace it."""

    def __init__(self, hook: CommHook, wrapper: Wrapper) -> None:
        self.hook = hook
        self.wrapper: Wrapper | None = wrapper
        """None once the script's hook has replaced ours."""


_slots: weakref.WeakKeyDictionary[Any, _Slot | None] = weakref.WeakKeyDictionary()
"""The hook of each reducer that has been used, or None if we did not register one."""
_wrappers: weakref.WeakKeyDictionary[Any, list[int]] = weakref.WeakKeyDictionary()
"""Maps each DDP module, including copies, to the ids of the parameters in its reducer."""
_DEFAULT_BUCKET_BYTES = 25 << 20
_OWN_HOOK = (
    "the script, its framework or DDP's mixed_precision option has already registered a "
    "communication hook (removing that hook turns on Arignote's gradient compression)"
)
_HAS_OUR_BUCKETS = "_has_bucket_size_of_arignote"
"""An attribute that marks a DDP module, and its copies, if the rule has chosen the bucket size."""


def _ddp() -> Any:
    return torch.nn.parallel.DistributedDataParallel


def _dist() -> Any:
    return torch.distributed


@not_compiled
def _call(slot: _Slot, bucket: Any) -> Any:
    return slot.hook(bucket)


def serve_with(rule: Rule) -> None:
    """Patch DDP so that `rule` handles every DDP module that uses torch's reducer."""
    for patch in _patches_for(rule):
        patch.hold()


def patch_of_forward(before: Callable[[Any, Any], None]) -> Patch:
    """Return the patch that calls `before(ddp, inputs)` in each forward pass with gradients."""

    def wrap(original: Any) -> Any:
        def before_forward(ddp: Any, /, *inputs: Any, **named: Any) -> Any:
            if torch.is_grad_enabled() and not has_our_reducer(ddp):
                before(ddp, (inputs, named))
            return original(ddp, *inputs, **named)

        return not_compiled(before_forward)

    return Patch(_ddp, "_pre_forward", wrap)


def patch_of_inputs(look: Callable[[Any, Any], None]) -> Patch:
    """Return a patch that calls `look(ddp, inputs)` in every uncompiled DDP forward pass."""
    is_compiling = torch.compiler.is_compiling
    look = not_compiled(look)

    def wrap(original: Any) -> Any:
        def before_forward(ddp: Any, /, *inputs: Any, **named: Any) -> Any:
            if not is_compiling():
                look(ddp, (inputs, named))
            return original(ddp, *inputs, **named)

        skipped: Any = not_compiled(functools.wraps(original)(before_forward))
        # With the Python reducer, the compiler traces DDP's forward pass, and must not break here.
        skipped._torchdynamo_disable = False
        return skipped

    return Patch(_ddp, "_pre_forward", wrap)


def live_wrappers() -> list[Any]:
    """Return the tracked DDP modules that are still alive and use torch's reducer."""
    return [ddp for ddp in list(_wrappers) if not has_our_reducer(ddp)]


def hook_of_rule(ddp: Any) -> CommHook | None:
    """Return the rule's communication hook, or None if the DDP module has no hook or another."""
    slot = _slots.get(ddp.reducer)
    return None if slot is None or slot.wrapper is None else slot.hook


def has_same_parameters(ddp: Any) -> bool:
    """Return whether a DDP module's trainable parameters are unchanged since its construction."""
    return _wrappers.get(ddp) == _ids_of_averaged(ddp)


def parameters_of_reducer(ddp: Any) -> dict[str, torch.nn.Parameter]:
    """Return the parameters in a DDP module's reducer, including any that were frozen later."""
    ids = set(_wrappers.get(ddp) or _ids_of_averaged(ddp))
    return {name: one for name, one in ddp.module.named_parameters() if id(one) in ids}


def _ids_of_averaged(ddp: Any) -> list[int]:
    return list(map(id, averaged_parameters(ddp.module)))


def feature_of_reducer(ddp: Any) -> str:
    """Name a feature of `ddp` that requires torch's reducer, or return "" if it uses none.

    Calling this from a communication hook would deadlock, as the reducer holds its logger's lock.
    """
    if uses_python_reducer(ddp) or delays_all_reduce(ddp):
        return "a delayed or compiled all_reduce"
    if ddp._get_ddp_logging_data().get("comm_hook") or hasattr(ddp, "buffer_hook"):
        return "a communication hook"
    return "join()" if has_joined(ddp) else ""


def delays_all_reduce(ddp: Any) -> bool:
    """Return whether a DDP module uses a delayed all-reduce, which bypasses its reducer."""
    return bool(ddp._delay_all_reduce_params)


def uses_python_reducer(ddp: Any) -> bool:
    """Return whether a DDP module uses the Python reducer of `torch.compile`."""
    return bool(getattr(ddp, "_use_python_reducer", False))


def has_joined(ddp: Any) -> bool:
    """Return whether `join()` has been enabled on a DDP module."""
    return bool(ddp._join_config.enable)


def build_reducer_anew(ddp: Any) -> None:
    """Remove the autograd hooks of torch's reducer, and create a new reducer for the module."""
    ddp._remove_autograd_hooks()
    ddp._ddp_init_helper()


def _restore_buckets(ddp: Any, rule: Rule) -> bool:
    """Give DDP its default bucket size back if the rule has changed it, and return if it had.

    A script's hook may depend on the buckets. For example, PowerSGD over gloo deadlocks with
    several of them. The sizes are fixed in the reducer, so this creates a new reducer.
    """
    if not vars(ddp).pop(_HAS_OUR_BUCKETS, False):
        return False
    # The new reducer needs the old reducer's parameters, even if the script has since frozen some.
    changed = set(_wrappers.get(ddp, ())) ^ set(_ids_of_averaged(ddp))
    toggled = [one for one in ddp.module.parameters() if id(one) in changed and one.is_leaf]
    for one in toggled:
        one.requires_grad = not one.requires_grad
    try:
        # If the script has replaced a parameter, the old reducer cannot be reproduced.
        if is_possible := has_same_parameters(ddp):
            old = ddp.reducer
            _build_default_reducer(ddp)
            rule.after_new_reducer(ddp, old)
        return is_possible
    finally:
        for one in toggled:
            one.requires_grad = not one.requires_grad


def _build_default_reducer(ddp: Any) -> None:
    ddp.bucket_bytes_cap, ddp.bucket_bytes_cap_default = _DEFAULT_BUCKET_BYTES, True
    if hasattr(ddp, "_bucket_config"):
        ddp._bucket_config = ddp._bucket_config.create(None, None, ddp._use_python_reducer)
    ddp._remove_autograd_hooks()
    parameters, are_sparse = ddp._build_params_for_reducer()
    names = ddp._build_debug_param_to_name_mapping(parameters)
    ddp._ddp_init_helper(parameters, are_sparse, names, ddp.static_graph)
    ddp._has_rebuilt_buckets = False
    if getattr(ddp, "_require_manual_backward_finalization", False):
        ddp.require_manual_backward_finalization = True
    if ddp.static_graph:
        ddp._static_graph_delay_allreduce_enqueued = False
        ddp.reducer._set_static_graph()
        ddp.logger._set_static_graph()


def _only_casts(ddp: Any, state: Any, hook: Any) -> bool:
    """Return whether `hook` is PyTorch's fp16 or bf16 hook, and our hook can do its work."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    return (
        hook in (default_hooks.fp16_compress_hook, default_hooks.bf16_compress_hook)
        and (_dist().group.WORLD if state is None else state) is ddp.process_group
        and hasattr(ddp, "reducer")
        and not (has_our_reducer(ddp) or uses_python_reducer(ddp))
    )


def _has_names_of_buffers(ddp: Any) -> bool:
    """Return whether DDP's list and dictionary of buffers match. A script may change the list."""
    named = getattr(ddp, "named_module_buffers", {})
    return list(map(id, named.values())) == list(map(id, ddp.modules_buffers))


def _patches_for(rule: Rule) -> list[Patch]:
    """Return the DDP patches that call the methods of `rule`.

    If the `HOOKS` check fails, only the constructor is patched, where `rule` should stop the run.
    """
    register: Any = getattr(_dist(), "_register_comm_hook", None)

    def wrap_constructor(original: Any) -> Any:
        @functools.wraps(original)
        def construct(*arguments: Any, **options: Any) -> None:
            if not rule.is_running():
                original(*arguments, **options)
                return
            given = inspect.signature(original).bind(*arguments, **options)
            asked = given.arguments.get("bucket_cap_mb")
            rule.before_constructor(given.arguments)
            if given.arguments.get("mixed_precision") is not None:
                given.arguments["bucket_cap_mb"] = asked  # The constructor registers a hook.
            original(*given.args, **given.kwargs)
            ddp = given.args[0]
            if given.arguments.get("bucket_cap_mb") != asked and hasattr(ddp, "reducer"):
                vars(ddp)[_HAS_OUR_BUCKETS] = True
            _wrappers[ddp] = _ids_of_averaged(ddp)
            # `torch.compile` rejects a smaller cap. The reducer is unaffected, as it has a copy.
            ddp.bucket_bytes_cap = max(ddp.bucket_bytes_cap, _dist()._DEFAULT_FIRST_BUCKET_BYTES)
            rule.after_constructor(Wrapper(ddp))
            if uses_python_reducer(ddp):
                rule.stays_plain(Wrapper(ddp), "torch.compile is set to use the Python reducer")
            elif not hasattr(ddp, "reducer"):
                rule.stays_plain(
                    Wrapper(ddp), "DDP is set to delay the all-reduce of all parameters"
                )

        return construct

    def wrap_copy(original: Any) -> Any:
        def set_state(ddp: Any, state: Any) -> None:
            original(ddp, state)
            _wrappers[ddp] = _ids_of_averaged(ddp)
            ddp._lazy_init_ran = False  # The copy has a new reducer.

        return set_state

    def offer_hook(ddp: Any) -> None:
        if not hasattr(ddp, "reducer") or has_our_reducer(ddp):
            return
        if ddp.reducer in _slots:
            move_late_hook(ddp)
            return
        _slots[ddp.reducer] = None
        wrapper = Wrapper(ddp)
        if ddp._get_ddp_logging_data().get("comm_hook"):
            rule.stays_plain(wrapper, _OWN_HOOK)
        elif (hook := rule.hook_for(wrapper)) is not None:
            _slots[ddp.reducer] = slot = _Slot(hook, wrapper)
            register(ddp.reducer, slot, _call)

    def move_late_hook(ddp: Any) -> None:
        """Restore the buckets for a hook that the script registered after a forward pass."""
        slot = _slots[ddp.reducer]
        if slot is None or slot.wrapper is not None or _HAS_OUR_BUCKETS not in vars(ddp):
            return
        # The old reducer must finish any backward pass that it has been prepared for.
        if not (torch.is_grad_enabled() and ddp.require_backward_grad_sync):
            ddp._lazy_init_ran = False
            return
        name = ddp._get_ddp_logging_data().get("comm_hook", "")
        if _restore_buckets(ddp, rule):
            ddp.logger._set_comm_hook_name(name)
            _slots[ddp.reducer] = slot
            register(ddp.reducer, slot, _call)

    def wrap_hook_of_script(original: Any) -> Any:
        @functools.wraps(original)
        def register_comm_hook(ddp: Any, state: Any, hook: Any) -> None:
            if _only_casts(ddp, state, hook) and rule.may_compress(Wrapper(ddp)):
                return
            if _HAS_OUR_BUCKETS in vars(ddp) and not has_our_reducer(ddp):
                if ddp.reducer in _slots:
                    ddp._lazy_init_ran = False  # The next forward pass calls `move_late_hook`.
                else:
                    _restore_buckets(ddp, rule)
            original(ddp, state, hook)

        return register_comm_hook

    def wrap_first_forward(original: Any) -> Any:
        def lazy_init(ddp: Any) -> None:
            original(ddp)  # It registers the hook of optimizers that step in backward.
            offer_hook(ddp)

        return not_compiled(lazy_init)

    def wrap_joined_pass(original: Any) -> Any:
        def match_pass(ddp: Any) -> None:
            offer_hook(ddp)  # A worker without any batch has made no forward pass.
            original(ddp)

        return match_pass

    def wrap_registration(original: Any) -> Any:
        def register_hook(reducer: Any, state: Any, hook: Any) -> None:
            slot = _slots.get(reducer)
            if slot is None or slot.wrapper is None:
                original(reducer, state, hook)
                return
            rule.stays_plain(slot.wrapper, _OWN_HOOK)
            slot.hook, slot.wrapper = functools.partial(hook, state), None

        return register_hook

    def wrap_broadcast(original: Any) -> Any:
        def broadcast(group: Any, tensors: Any, *arguments: Any, **options: Any) -> None:
            original(group, list(rule.to_broadcast(tensors, group)), *arguments, **options)

        return broadcast

    def wrap_buffers(original: Any) -> Any:
        def send_buffers(ddp: Any) -> None:
            rule.send_buffers(functools.partial(original, ddp))

        return not_compiled(send_buffers)

    def wrap_coalesced(original: Any) -> Any:
        def broadcast(ddp: Any, tensors: Any, *arguments: Any, **options: Any) -> None:
            def send(chosen: list[torch.Tensor]) -> None:
                original(ddp, chosen, *arguments, **options)

            if tensors is getattr(ddp, "modules_buffers", None) and _has_names_of_buffers(ddp):
                rule.broadcast_buffers(ddp, ddp.named_module_buffers, send)
            else:
                send(tensors)

        return not_compiled(broadcast)

    constructor = Patch(_ddp, "__init__", wrap_constructor)
    if not works(HOOKS):
        return [constructor]
    return [
        constructor,
        Patch(_ddp, "__setstate__", wrap_copy),
        Patch(_ddp, "register_comm_hook", wrap_hook_of_script),
        Patch(_ddp, "_lazy_init", wrap_first_forward),
        Patch(_ddp, "_match_all_reduce_for_bwd_pass", wrap_joined_pass),
        Patch(_ddp, "_sync_buffers", wrap_buffers),
        Patch(_ddp, "_distributed_broadcast_coalesced", wrap_coalesced),
        Patch(_dist, "_register_comm_hook", wrap_registration),
        Patch(lambda: _dist().utils, "_sync_params_and_buffers", wrap_broadcast),
    ]


@assumption(HOOKS)
def _names_are_in_use() -> bool:
    def calls(function: Any, name: str) -> bool:
        return name in inspect.unwrap(function).__code__.co_names

    return (
        calls(_ddp()._pre_forward, "_lazy_init")
        and calls(_ddp()._pre_forward, "_sync_buffers")
        and calls(_ddp()._default_broadcast_coalesced, "_distributed_broadcast_coalesced")
        and calls(_ddp()._match_all_reduce_for_bwd_pass, "_run_comm_hook")
        and calls(_ddp().register_comm_hook, "_register_comm_hook")
        and calls(_dist().utils._sync_module_states, "_sync_params_and_buffers")
    )
