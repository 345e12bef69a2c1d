"""Helpers that keep `torch.compile` and other tracers from tracing Arignote's code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from types import FunctionType
from typing import Any

from arignote.base.internals.assumptions import assumption, holds, small_parameter, works
from arignote.base.lazy import LazyModule, torch

COMPILER_MODULE = "torch._dynamo"
INDUCTOR_MODULE = "torch._inductor"
_dispatch = LazyModule("torch.utils._python_dispatch")


def not_compiled[T](target: T) -> T:
    """Make `torch.compile` skip a function or a class's methods, and everything that they call.

    Torch's C++ code calls them while a compiled model runs. Unlike `torch.compiler.disable`, this
    costs nothing in a call, and does not import the compiler, which takes seconds.
    """
    if isinstance(target, type):
        for name, member in list(vars(target).items()):
            if isinstance(member, FunctionType):
                setattr(target, name, not_compiled(member))
        return target
    hide: Any = _skip if works("skipped frames") else torch.compiler.disable
    hidden: T = hide(target)
    return hidden


def _skip(function: Any) -> Any:
    core: Any = torch._C
    frames = core._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    frames.set_code_exec_strategy(function.__code__, skip)
    # The compiler checks this attribute before it inlines a call.
    function._torchdynamo_disable = True
    return function


@assumption("skipped frames")
def _frames_can_be_skipped() -> bool:
    # This only checks that the API exists. A full test would have to import the compiler.
    return bool(_skip(lambda: True)())


def untraced() -> AbstractContextManager[None]:
    """Return a context manager that suspends any active trace, so operations use real tensors.

    A finalizer needs this, because the garbage collector may call it during `torch.export`,
    `torch.jit.trace` or `torch.func.grad`.
    """
    with torch._C.DisableTorchFunction():  # A trace would record that `holds` enables gradients.
        suspends = holds(_is_tracing) and works("suspended traces")
    # Outside a trace, keep the script's modes active, because its tensors may need them.
    return _outside_traces() if suspends else nullcontext()


def _is_tracing() -> bool:
    core: Any = torch._C
    keys = ("PreDispatch", "Tracer", "FuncTorchDynamicLayerFrontMode")
    modes = map(core._get_dispatch_mode, core._TorchDispatchModeKey.__members__.values())
    return (
        any(map(core._dispatch_tls_is_dispatch_key_included, keys))
        or core._meta_in_tls_dispatch_include()
        or any(mode is not None for mode in modes)
    )


@contextmanager
def _outside_traces() -> Iterator[None]:
    core: Any = torch._C
    keys = core.DispatchKey
    with core.DisableTorchFunction(), ExitStack() as stack:
        is_before_dispatch = core._dispatch_tls_is_dispatch_key_included(keys.PreDispatch)
        # Do this only when necessary, because disabling the modes imports part of the compiler.
        if is_before_dispatch or core._len_torch_dispatch_stack():
            stack.enter_context(_dispatch._disable_current_modes())
        # Reset the dispatch keys that function transforms and fake tensors add to every operation.
        usual = core.DispatchKeySet(keys.BackendSelect).add(keys.ADInplaceOrView)
        excluded = core._dispatch_tls_local_exclude_set()
        stack.enter_context(core._ForceDispatchKeyGuard(usual, excluded))
        stack.callback(core._set_tracing_state, core._get_tracing_state())
        core._set_tracing_state(None)
        yield


@assumption("suspended traces")
def _traces_can_be_suspended() -> bool:
    with _outside_traces():
        return bool(small_parameter().detach().numpy().all())
