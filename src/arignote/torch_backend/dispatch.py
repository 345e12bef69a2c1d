"""The two ways from torch to a collective: directly, or through torch's dispatcher.

Gloo's collectives are operators of the dispatcher. That gives them overloads such as
`group.broadcast(tensor, 0)`, tensor subclasses, meta tensors, dispatch modes and hooks. A process
group in Python is called before all that, which is faster. So we take the usual call directly,
and hand every other one to a plain process group of torch. It calls the operator, for which we
register a kernel that leads back to our method.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from functools import cache, partial, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd import profiler

from arignote.torch_backend.modes import below_autograd, not_compiled
from arignote.torch_backend.work import Completed, Queued

_C: Any = torch._C
c10d = _C._distributed_c10d
_PLAIN = (Tensor, torch.nn.Parameter)
_OPTIONS = {"root_rank": "rootRank", "root_tensor": "rootTensor", "async_op": "asyncOp"}
"""Arguments of operators, and their names in options such as `BroadcastOptions`."""
_IGNORED = ("process_group", "sparse_indices", "device_ids")

_methods: dict[str, tuple[Callable[..., Completed], Any]] = {}
"""For each operator, the method that implements it and the class of its options."""
_library = torch.library.Library("c10d", "IMPL")  # type: ignore[no-untyped-call]
_thread = threading.local()
"""Its attribute `work` is what the last kernel in this thread has started."""


class Named(c10d.ProcessGroup):  # type: ignore[misc]
    """A process group that has a name, and passes all collectives to the dispatcher.

    Attributes:
        owner: returns the group that executes them.
    """

    owner: Callable[[], Any]

    def __init__(self, rank: int, size: int, name: str) -> None:
        super().__init__(rank, size)
        self._name = name

    @not_compiled
    def getBackendName(self) -> str:  # noqa: N802
        return "arignote"

    @not_compiled
    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def setGroupName(self, name: str) -> None:  # noqa: N802
        self._name = name


def collective(
    operator: str, options: Any = None, older_name: str = ""
) -> Callable[[Callable[..., Completed]], Callable[..., Completed]]:
    """Make a method of `Group` accept everything that the same method of torch accepts.

    Args:
        operator: its name in `torch.ops.c10d`.
        options: the class of its last argument; None for messages, which end with their tag.
        older_name: the method's name in older versions of torch.
    """

    def decorate(method: Callable[..., Completed]) -> Callable[..., Completed]:
        name = method.__name__ if hasattr(Named, method.__name__) else older_name
        count, last = method.__code__.co_argcount - 1, options or int
        start = partial(_start, method, f"arignote:{_EVENTS.get(operator, method.__name__)}")
        _methods[operator] = start, options

        @wraps(method)
        def call(group: Any, *arguments: Any, **named: Any) -> Completed:
            given = (*arguments, named["opts"]) if "opts" in named else arguments
            usual = len(given) == count and type(given[-1]) is last and _plain(given)
            if usual and not (group.has_hooks or _C._len_torch_dispatch_stack()):
                return start(group, *given)
            register_kernel(operator)
            _thread.work = None
            work: Completed = getattr(group.dispatching, name)(*arguments, **named)
            # With fake tensors, the call does not reach the kernel.
            work, _thread.work = _thread.work or work, None
            return work

        return not_compiled(call)

    return decorate


_EVENTS = {"allreduce_": "all_reduce", "allgather_": "all_gather", "alltoall_base_": "all_to_all"}
"""Gloo's names of events in a profile, where they differ from those of the methods."""


def _plain(values: Any) -> bool:
    """Return whether all tensors in nested lists are ordinary ones, with memory."""
    for value in values:
        kind = type(value)
        if kind in _PLAIN:
            if value.is_meta:
                return False
        elif kind is list or kind is tuple:
            if not _plain(value):
                return False
        elif issubclass(kind, Tensor):
            return False
    return True


def _start(method: Callable[..., Completed], event: str, *arguments: Any) -> Completed:
    """Call a method, and tell the parts of torch that watch collectives."""
    if not profiler._is_profiler_enabled:
        with below_autograd():
            work = method(*arguments)
    else:
        with profiler.record_function(event) as record:
            with below_autograd():
                work = method(*arguments)
            if isinstance(work, Queued):
                record._call_end_callbacks_on_future(work.get_future())
    if type(work) is not Completed and c10d._allow_inflight_collective_as_graph_input():
        for tensor in work.tensors:
            c10d._register_work(tensor, work)
    return work


@cache
def register_kernel(operator: str) -> None:
    """Lead an operator to our groups; only on demand, as it makes other backends' calls slower."""
    _library.impl(operator, partial(_kernel, operator), "BackendSelect", with_keyset=True)


@not_compiled
def _kernel(operator: str, keys: Any, *values: Any) -> Any:
    overload = getattr(torch.ops.c10d, operator).default
    given = dict(zip((one.name for one in overload._schema.arguments), values, strict=False))
    group = dist.ProcessGroup.unbox(given["process_group"])
    if not isinstance(group, Named) or keys.has(_C.DispatchKey.Meta):
        return overload.redispatch(keys.remove(_C.DispatchKey.BackendSelect), *values)
    start, kind = _methods[operator]
    options, arguments = kind and kind(), []
    for name, value in given.items():
        if name in _OPTIONS:
            setattr(options, _OPTIONS[name], value)
        elif name == "reduce_op":
            options.reduceOp = dist.ReduceOp(dist.ReduceOp.RedOpType(value.op()))
        elif name == "timeout":
            options.timeout = timedelta(milliseconds=value)
        elif name not in _IGNORED and operator != "barrier":
            arguments.append(value)
    with _C.DisableTorchFunction():
        work = start(group.owner(), *arguments, *([options] if kind else []))
    if group is not group.owner():
        _thread.work = work
    boxed = _held_by_torch(work, needed=group is group.owner()).boxed()
    return (values[0], boxed) if len(overload._schema.returns) == 2 else boxed


def _held_by_torch(work: Completed, needed: bool) -> Any:
    """Return a work that C++ can keep: ours would wait forever once Python has dropped it.

    Args:
        needed: whether the caller gets only this work, and not ours.
    """
    if hasattr(c10d, "PythonCallbackWork"):
        return c10d.PythonCallbackWork(work.wait)
    return c10d._create_work_from_future((work if needed else Completed()).get_future())
