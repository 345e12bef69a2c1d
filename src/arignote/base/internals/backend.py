"""What a backend of torch.distributed in Python needs. Importing this file imports torch.

Each small collective calls some of these functions, so they are torch's own, without a wrapper. One
that torch lacks is None here, and the check at the end refuses the first group.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any, TypeVar

import torch
from torch.autograd import profiler

from arignote.base.internals.assumptions import assumption, small_parameter
from arignote.base.internals.patches import Patch
from arignote.base.internals.tensors import ALL_GATHER_METHOD, REDUCE_SCATTER_METHOD, changes_of

Class = TypeVar("Class", bound=type)

_core: Any = torch._C
_dist: Any = torch.distributed
c10d = _core._distributed_c10d
DispatchKey, without_torch_function = _core.DispatchKey, _core.DisableTorchFunction

below_autograd: Any = getattr(_core, "_AutoDispatchBelowADInplaceOrView", None)
"""A context in which operations record no graph and do not count as changes of their tensors.

So they may write to parameters, to tensors that are saved for backward and to inference tensors.
"""
count_dispatch_modes: Any = getattr(_core, "_len_torch_dispatch_stack", None)
is_profiling = partial(getattr, profiler, "_is_profiler_enabled")
work_from_future: Any = getattr(c10d, "_create_work_from_future", None)
wants_works: Any = getattr(c10d, "_allow_inflight_collective_as_graph_input", None)
"""Returns whether `wait_tensor` must know the works that are not finished; see `register_work`."""
register_work: Any = getattr(c10d, "_register_work", None)

ALL_GATHER_OPERATOR, REDUCE_SCATTER_OPERATOR = "_allgather_base_", "_reduce_scatter_base_"
_PRIVATE_METHODS = {
    "get_backend": "_get_backend",
    "has_backend_hooks": "_has_hooks",
    "start_counting": "_set_sequence_number_for_group",
    "collectives_so_far": "_get_sequence_number_for_group",
    "set_timeout": "_set_default_timeout",
    "all_gather_single": ALL_GATHER_METHOD,
    "reduce_scatter_single": REDUCE_SCATTER_METHOD,
}
"""Maps methods of our groups to the names by which torch calls them."""


def with_private_names(group: Class) -> Class:
    """Let the class of a process group answer to torch's private names of its methods."""
    for ours, private in _PRIVATE_METHODS.items():
        if ours in vars(group):
            setattr(group, private, vars(group)[ours])
    return group


def set_backend(group: Any, devices: list[str], backend: Any) -> None:
    """Make `backend` the one that torch's C++ code finds in `group`."""
    for device in devices:
        group._register_backend(torch.device(device), group.BackendType.CUSTOM, backend)
    group._set_default_backend(group.BackendType.CUSTOM)


def set_description(group: Any, description: str) -> None:
    """Set the `group_desc` of a process group."""
    group._set_group_desc(description)


def options_like_gloo(backend: str, name: str, timeout: timedelta) -> SimpleNamespace:
    """Return the fields that scripts read from the options of gloo."""
    return SimpleNamespace(backend=backend, group_name=name, _timeout=timeout)


def timeout_of(options: Any) -> timedelta:
    """Return the timeout in the options of a backend."""
    timeout: timedelta = options._timeout
    return timeout


def fake_backend(rank: int, size: int, options: Any) -> Any:
    """Return a backend in C++ that communicates with nobody."""
    return c10d.FakeProcessGroup._create_internal(rank, size, options)


def schema_of(overload: Any) -> Any:
    """Return the `arguments` and the `returns` of an operator."""
    return overload._schema


def patch_of_join(for_cpp: Callable[[Any], Any]) -> Patch:
    """Return the patch by which DDP keeps `for_cpp(work)` from a forward pass under `join`."""

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def set_handle(reducer: Any, work: Any, *arguments: Any) -> None:
            original(reducer, for_cpp(work), *arguments)

        return set_handle

    return Patch(lambda: _dist.Reducer, "_set_forward_pass_work_handle", wrap)


def patches_of_gloo_only_functions(is_ours: Callable[[Any], bool]) -> list[Patch]:
    """Return the patches that let two functions, which check for gloo, call our groups' methods."""

    def wrap_barrier(original: Callable[..., None]) -> Callable[..., None]:
        @wraps(original)
        def monitored_barrier(
            group: Any = None,
            timeout: timedelta | float | None = None,
            wait_all_ranks: bool = False,
        ) -> None:
            chosen = group or _dist.group.WORLD
            if is_ours(chosen):
                chosen.monitored_barrier(timeout, wait_all_ranks)
            else:
                original(group, timeout, wait_all_ranks)

        return monitored_barrier

    def wrap_timeout(original: Callable[..., None]) -> Callable[..., None]:
        @wraps(original)
        def set_pg_timeout(timeout: timedelta, group: Any = None) -> None:
            chosen = group or _dist.group.WORLD
            if is_ours(chosen):
                chosen.set_timeout(timeout)
            else:
                original(timeout, group)

        return set_pg_timeout

    return [
        Patch(lambda: _dist, "monitored_barrier", wrap_barrier),
        Patch(lambda: _dist.distributed_c10d, "monitored_barrier", wrap_barrier),
        Patch(lambda: _dist.distributed_c10d, "_set_pg_timeout", wrap_timeout),
    ]


@assumption("its process groups")
def _groups_can_be_written_in_python() -> bool:
    group = c10d.ProcessGroup
    methods = group._register_backend, group._set_default_backend, group._set_group_desc
    functions = count_dispatch_modes, work_from_future, wants_works, register_work
    needed = *methods, *functions, _dist.Reducer._set_forward_pass_work_handle
    parameter = small_parameter()
    before = changes_of(parameter)
    with below_autograd():
        parameter.mul_(2)
    is_hidden = changes_of(parameter) == before and parameter.grad_fn is None
    return is_hidden and all(map(callable, needed)) and is_profiling() in (False, True)
