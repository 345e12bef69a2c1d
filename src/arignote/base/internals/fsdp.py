"""What a rule changes in FSDP2, DTensor and torch.distributed.checkpoint; see `arignote.fsdp`.

These packages take long to import, so each is patched when the script imports it.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from importlib import import_module
from traceback import walk_stack
from types import ModuleType
from typing import Any

from arignote.base.internals.assumptions import assumption
from arignote.base.lazy import torch

Around = Callable[..., Any]
"""It is called in place of a function, and gets that function before the arguments."""

_FUNCTIONS = {
    "fully_shard": ("fsdp", ""),
    "distribute_tensor": ("tensor", ""),
    "context_parallel": ("tensor.experimental", ""),
    "load": ("checkpoint", ""),
    "dedup_save_plans": ("checkpoint", ".default_planner"),
}
"""For each function, its package in torch.distributed, and a module of that which has it."""
_PRIVATE = "torch.distributed.fsdp._fully_shard"
_replaced: set[str] = set()


class _AfterImport:
    """A finder for `sys.meta_path`, which calls `then` once a package has been executed."""

    def __init__(self, package: str, then: Callable[[], None]) -> None:
        self._package = package
        self._then = then

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name != self._package:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (one.find_spec(name, path, target) for one in later if hasattr(one, "find_spec"))
        spec: Any = next(filter(None, specs), None)
        if spec is not None:
            spec.loader.exec_module = functools.partial(self._execute, spec.loader.exec_module)
        return spec

    def _execute(self, original: Callable[[ModuleType], None], module: ModuleType) -> None:
        original(module)
        # The loader of an archive serves all of its modules.
        if module.__name__ == self._package:
            self._then()


def _wrapped(original: Any, around: Around) -> Any:
    # This also copies `fully_shard.state`, through which torch finds a module's state.
    @functools.wraps(original)
    def replacement(*arguments: Any, **options: Any) -> Any:
        return around(original, *arguments, **options)

    return replacement


def _rebind(name: str, original: Any, replacement: Any) -> None:
    for path, module in list(sys.modules.items()):
        if path.startswith("torch.distributed.") and vars(module).get(name) is original:
            setattr(module, name, replacement)


def replace_function(name: str, around: Around) -> None:
    """Replace one of `_FUNCTIONS` for good, under all paths by which a script can import it."""
    package, module = _FUNCTIONS[name]
    package = f"torch.distributed.{package}"

    def replace() -> None:
        original = getattr(sys.modules.get(package + module), name, None)
        if original is not None:
            _rebind(name, original, _wrapped(original, around))
            _replaced.add(name)

    if package in sys.modules:
        replace()
    else:
        sys.meta_path.insert(0, _AfterImport(package, replace))


def replace_method(owner: type | ModuleType, name: str, around: Around) -> None:
    """Replace a method for good."""
    setattr(owner, name, _wrapped(getattr(owner, name), around))


def replace_functional_collectives(around: Around) -> None:
    """Replace those that scripts call; each has the arguments `self` and `group`."""
    module = import_module("torch.distributed._functional_collectives")
    for name in ("all_reduce", "all_gather_single", "all_gather_tensor", "broadcast"):
        if hasattr(module, name):
            replace_method(module, name, around)


def let_meshes_join() -> None:
    """A mesh creates the default group if there is none, by a name that predates our patch."""
    patched = torch.distributed.init_process_group
    _rebind("init_process_group", inspect.unwrap(patched), patched)


def before_outermost_forward(hook: Callable[[Any, Any], None]) -> None:
    """Call `hook(module, inputs)` before FSDP gathers anything for a forward pass.

    A module's own hooks would miss the methods of `register_fsdp_forward_method`.
    """

    def around(original: Any, state: Any, module: Any, *inputs: Any) -> Any:
        if state._state_ctx.iter_forward_root is None:
            hook(module, inputs)
        return original(state, module, *inputs)

    replace_method(import_module(f"{_PRIVATE}._fsdp_state").FSDPState, "_root_pre_forward", around)


def after_reductions(hook: Callable[[Any], None]) -> None:
    """Call `hook(root)` when they are complete, in a torch that has `finalize_backward`."""

    def around(original: Any, state: Any, *arguments: Any, **options: Any) -> None:
        original(state, *arguments, **options)
        hook(state._modules[0])

    owner = import_module(f"{_PRIVATE}._fsdp_state").FSDPState
    if hasattr(owner, "wait_for_gradient_reduction"):
        replace_method(owner, "wait_for_gradient_reduction", around)


class State:
    """What one call of `fully_shard` has made of `module`."""

    def __init__(self, module: Any) -> None:
        self._state = state = module._get_fsdp_state()
        groups = getattr(state, "_fsdp_param_groups", None)
        self._groups = list(filter(None, [state._fsdp_param_group] if groups is None else groups))

    def parameters(self) -> list[Callable[[], Any]]:
        """Return a getter for each sharded parameter, since a load may replace the object."""
        held = (one for group in self._groups for one in group.fsdp_params)
        return [functools.partial(getattr, one, "sharded_param") for one in held]

    def set_hook(self, hook: Callable[[torch.Tensor], None]) -> None:
        """Do what torch's own `set_all_reduce_hook` does."""
        for group in self._groups:
            group._all_reduce_hook = hook

    @property
    def requires_all_reduce(self) -> bool:
        """What the script has given to `set_requires_all_reduce`."""
        return all(group.all_reduce_grads for group in self._groups)

    @property
    def is_last_backward(self) -> bool:
        """Whether FSDP completes its reductions when the backward pass ends."""
        context = self._state._state_ctx
        is_manual = getattr(context, "manual_backward_finalization", False)
        return context.is_last_backward and not is_manual


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Return this worker's part of a DTensor, always as the same object, or else `tensor`."""
    return getattr(tensor, "_local_tensor", tensor)


def has_gradient_hooks(parameter: torch.Tensor) -> bool:
    """Return whether `register_post_accumulate_grad_hook` was called on it."""
    return bool(parameter._post_accumulate_grad_hooks)


def default_device_type() -> str:
    """Return that of the mesh which `fully_shard` builds if it gets none."""
    return torch._C._get_accelerator().type


def root_of(mesh: Any) -> Any:
    """Return the mesh from which `mesh` was sliced or flattened, or else itself."""
    if hasattr(mesh, "_get_root_mesh"):
        return mesh._get_root_mesh()
    return import_module("torch.distributed.device_mesh")._mesh_resources.get_root_mesh(mesh)


def is_creating_state(optimizer: Any) -> bool:
    """Return whether this is the step by which `get_state_dict` fills an empty state."""
    if getattr(optimizer, "state", None):
        return False
    return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in walk_stack(None))


@assumption("FSDP2")
def _has_known_names() -> bool:
    # A real trial would need a process group of its own.
    expected = {
        f"{_PRIVATE}._fsdp_state": "._root_pre_forward( .iter_forward_root .is_last_backward",
        f"{_PRIVATE}._fsdp_param_group": "._all_reduce_hook .all_reduce_grads .fsdp_params",
        f"{_PRIVATE}._fsdp_param": ".sharded_param ._local_tensor",
        f"{_PRIVATE}._fully_shard": "._get_fsdp_state( ._fsdp_param_group",
        "torch.distributed.checkpoint.default_planner": "dedup_save_plans(",
        "torch.distributed.checkpoint.state_dict": "_init_optim_state(",
    }
    for module, names in expected.items():
        source = inspect.getsource(import_module(module))
        if not all(name in source for name in names.split()):
            return False
    return _replaced >= _FUNCTIONS.keys() - {"context_parallel"}
