"""Every change that Arignote makes to torch or Python, and every private name of torch it uses.

A new version of torch may break what is in this file, and should break nothing else. So `works`
tries each assumption once. If one fails, its user takes a slower way or stops with one line.

The launcher imports this file too, so torch is only imported at its first use.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FunctionType
from typing import Any, TypeVar

from arignote.base.errors import UserError
from arignote.base.lazy import torch

T = TypeVar("T")


class Patch:
    """Replaces an attribute of a module or a class for as long as somebody holds the patch.

    Args:
        owner: returns the module or the class.
        wrap: gets the original, and returns what replaces it.
    """

    def __init__(self, owner: Callable[[], Any], name: str, wrap: Callable[[Any], Any]) -> None:
        self._owner, self._name, self._wrap = owner, name, wrap
        self._lock, self._holders = threading.Lock(), 0
        self._original = self._replacement = None

    def hold(self) -> Holder:
        """Install the patch if it is not installed yet."""
        with self._lock:
            present = getattr(self._owner(), self._name)
            if not self._holders and present is not self._replacement:
                if present is not self._original:
                    self._original, self._replacement = present, self._wrap(present)
                setattr(self._owner(), self._name, self._replacement)
            self._holders += 1
        return Holder(self._release)

    def _release(self) -> None:
        with self._lock:
            self._holders -= 1
            # If somebody else has wrapped ours since, taking it out would undo theirs too.
            if not self._holders and getattr(self._owner(), self._name) is self._replacement:
                setattr(self._owner(), self._name, self._original)


class Holder:
    """Holds a patch until `remove`, like the handle of one of torch's hooks."""

    def __init__(self, release: Callable[[], None]) -> None:
        self._releases = [release]

    def remove(self) -> None:
        """Let go of the patch; further calls do nothing."""
        while self._releases:
            self._releases.pop()()


def patch_of_backward(around: Callable[..., None]) -> Patch:
    """Return the patch that turns `torch.autograd.backward(...)` into `around(original, ...)`.

    No hook of torch shows the roots of a backward pass, or that it runs within another one.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def backward(*arguments: Any, **options: Any) -> None:
            around(original, *arguments, **options)

        return functools.wraps(original)(not_compiled(backward))

    return Patch(lambda: torch.autograd, "backward", wrap)


def _core() -> Any:
    return torch._C


# Autograd's engine


def is_in_backward() -> bool:
    """Return whether autograd's engine has called this code."""
    return bool(_core()._current_graph_task_id() >= 0)


def at_end_of_pass(callback: Callable[[], None]) -> None:
    """Run `callback` when the running backward pass ends, which may be an inner one."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def will_run(node: Any) -> bool:
    """Return whether the running backward pass computes the gradient of `node`."""
    try:
        return node is not None and bool(_core()._will_engine_execute_node(node))
    except RuntimeError:
        return True  # Torch refuses to answer for the inputs of `autograd.grad`, and only for them.


def function_of(node: Any) -> type | None:
    """Return the `torch.autograd.Function` whose backward `node` is; None for torch's own nodes."""
    return getattr(node, "_forward_cls", None)


def has_tensor_hooks(parameter: torch.Tensor) -> bool:
    """Return whether a hook from `register_hook` sees the gradient, or we cannot tell."""
    return not works("hooks") or bool(parameter._backward_hooks)


def has_later_hooks(parameter: torch.Tensor) -> bool:
    """Return whether the accumulation is followed by more hooks than ours, or we cannot tell."""
    return not works("hooks") or len(parameter._post_accumulate_grad_hooks or ()) > 1


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a hook runs in `optimizer.step()`, or we cannot tell."""
    return not works("step hooks") or _count_step_hooks(optimizer) > 0


def _count_step_hooks(optimizer: torch.optim.Optimizer) -> int:
    from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

    own = optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks
    return sum(map(len, (*own, _global_optimizer_pre_hooks, _global_optimizer_post_hooks)))


# Tensors


def users_of(storage: torch.UntypedStorage) -> int:
    """Return how many tensors and Python objects refer to `storage`; see `works`."""
    return int(_core()._storage_Use_Count(storage._cdata))


def changes_of(tensor: torch.Tensor) -> int:
    """Return how often `tensor` was changed in place; 0 for one from inference mode."""
    return 0 if tensor.is_inference() else int(tensor._version)


def tensor_without_memory(kind: type[T], shape: Any, dtype: torch.dtype) -> T:
    """Return a tensor of the class `kind`, whose `__torch_dispatch__` gets all its operations."""
    make: Any = torch.Tensor._make_wrapper_subclass
    made: T = make(kind, shape, dtype=dtype, device="cpu")
    return made


def cast_operator() -> Any:
    """Return the operator that `Tensor.to` calls."""
    return torch.ops.aten._to_copy.default


def sparse_parts(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the indices and the values of a sparse tensor, which need not be coalesced."""
    return tensor._indices(), tensor._values()


def tree_flatten(tree: Any) -> tuple[list[Any], Any]:
    """Return the leaves of nested containers, and their structure."""
    from torch.utils import _pytree

    return _pytree.tree_flatten(tree)


def tree_unflatten(leaves: list[Any], structure: Any) -> Any:
    """Invert `tree_flatten`."""
    from torch.utils import _pytree

    return _pytree.tree_unflatten(leaves, structure)


# The compiler


def not_compiled(target: T) -> T:
    """Keep `torch.compile` out of a function, or a class's methods, and of all that they call.

    Torch's C++ code calls them while a compiled model runs. Unlike `torch.compiler.disable`, this
    costs nothing in a call, and does not import the compiler, which takes seconds.
    """
    frames = _core()._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    for member in vars(target).values() if isinstance(target, type) else [target]:
        if isinstance(member, FunctionType):
            frames.set_code_exec_strategy(member.__code__, skip)
            # The compiler looks for this mark before it inlines a call.
            member.__dict__["_torchdynamo_disable"] = True
    return target


# The checks


def _small_parameter() -> torch.Tensor:
    return torch.ones(2, 2, device="cpu", requires_grad=True)


def _engine_answers() -> bool:
    class Twice(torch.autograd.Function):
        forward = backward = staticmethod(lambda context, values: 2 * values)  # type: ignore[assignment]

    used: Any = Twice.apply(_small_parameter())  # type: ignore[no-untyped-call]
    unused, seen = _small_parameter() * 2, list[object]()

    def hook(_: object) -> None:
        at_end_of_pass(lambda: seen.append("end"))
        seen.extend([is_in_backward(), will_run(used.grad_fn), will_run(unused.grad_fn)])

    used.register_hook(hook)
    used.sum().backward()
    return seen == [True, True, False, "end"] and function_of(used.grad_fn) is Twice


def _hooks_are_counted() -> bool:
    parameter: Any = _small_parameter()
    parameter.register_hook(id)
    parameter.register_post_accumulate_grad_hook(id)
    return len(parameter._backward_hooks) == len(parameter._post_accumulate_grad_hooks) == 1


def _step_hooks_are_counted() -> bool:
    # A real optimizer would import the compiler.
    optimizer = object.__new__(torch.optim.Optimizer)
    optimizer.__setstate__({"defaults": {}})
    before = _count_step_hooks(optimizer)
    optimizer.register_step_pre_hook(lambda *_: None)
    optimizer.register_step_post_hook(lambda *_: None)
    return _count_step_hooks(optimizer) == before + 2


def _users_are_counted() -> bool:
    tensor = _small_parameter().detach()
    storage = tensor.untyped_storage()
    before, view = users_of(storage), tensor[:1]
    return users_of(storage) == before + 1 and len(view) == 1


_CHECKS: dict[str, Callable[[], bool]] = {
    "autograd's engine": _engine_answers,
    "hooks": _hooks_are_counted,
    "step hooks": _step_hooks_are_counted,
    "users of a storage": _users_are_counted,
}


@contextmanager
def _recording() -> Iterator[None]:
    with torch.inference_mode(False), torch.enable_grad():
        yield


def holds(check: Callable[[], bool]) -> bool:
    """Return whether `check` returns True; an error of any kind means that it does not."""
    try:
        with _recording():
            return check()
    except Exception:
        return False


@functools.cache
def works(assumption: str) -> bool:
    """Return whether this torch behaves as we assume; the names are the keys of `_CHECKS`."""
    return holds(_CHECKS[assumption])


def require(assumption: str, purpose: str) -> None:
    """Raise a UserError unless an assumption holds without which `purpose` would be wrong."""
    if not works(assumption):
        raise UserError(
            f"torch {torch.__version__} has changed {assumption}, on which {purpose} relies: "
            "upgrade Arignote, or install an older torch"
        )
