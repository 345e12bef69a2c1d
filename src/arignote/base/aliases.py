"""Import aliases that keep public and deprecated module paths working after modules have moved.

Every path also works as a chain of attributes after `import arignote`, as in
`except arignote.errors.UserError`. So no program depends on which modules a call happens to import.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from arignote.base.own_builtins import own_builtins

_TABLE = """
    accelerator         base.accelerator
    bench               tools.bench
    checkpoint          engine.checkpoints
    config.devices      base.devices
    errors              base.errors
    frameworks          replica
    hooks               compat.hooks
    horovod             compat.horovod
    inference           tools.inference
    jit                 base.jit
    launch.hosts        launch_common.hosts
    launch.session      compat.theano_mpi.session
    loading             data.loading
    plugins             config.plugins
    predict             tools.predict
    registry            config.registry
    torch_backend       compat.torch_backend
    trainer.batch_norm  engine.batch_norm
    worker              trainer.worker
    data.open           data.base           warns
    models.gpt          models.language     warns
    models.lsgan        models.gan          warns
    models.lstm         models.language     warns
    models.mlp          models.cifar10      warns
    models.wgan         models.gan          warns
    models.wide_resnet  models.resnet       warns
    trainer.attach      compat.attach       warns
"""
"""Each line has an alias and its module. The alias of a package also covers the modules in it."""
_PICKLED = """
    ddp                         drop_in.ddp
    fsdp                        drop_in.fsdp
    unchanged                   drop_in
    drop_in.ddp.unlike_buffers  drop_in.ddp.mismatched_buffers
"""
"""Old module paths of Arignote's model hooks, which `torch.save(model)` has stored in pickles."""
_ROWS = [line.split() for line in (_TABLE + _PICKLED).splitlines() if line]
ALIASES = {f"arignote.{alias}": f"arignote.{module}" for alias, module, *_ in _ROWS}
DEPRECATED = {f"arignote.{alias}" for alias, _, *warns in _ROWS if warns}


def real_name(module: str) -> str:
    """Resolve an import alias to the real module name. Other names are returned unchanged."""
    for alias, real in ALIASES.items():
        if module == alias or module.startswith(f"{alias}."):
            return real + module.removeprefix(alias)
    return module


def submodule(package: str, name: str) -> ModuleType:
    """Import the submodule `name` of `package`. Used as the `__getattr__` of Arignote's packages.

    Raises:
        AttributeError: there is no such module.
    """
    path = f"{package}.{name}"
    # Tools ask modules for special names, and importing `__main__` would run the CLI.
    if name.startswith("_") or not name.isidentifier() or not find_spec(real_name(path)):
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    module = _import(path)
    if module.__name__ != path:
        setattr(sys.modules[package], name, module)
    return module


def _import(path: str) -> ModuleType:
    """Import the module that `path` refers to, and warn if `path` is deprecated."""
    real = real_name(path)
    if path in DEPRECATED:
        public = "arignote" if real.startswith("arignote.compat") else real
        # `warnings` skips the frames of importlib, so this is the user's line.
        warnings.warn(
            f"{path} has moved. Import from {public} instead.", DeprecationWarning, stacklevel=3
        )
    return importlib.import_module(real)


def _offer_submodules(package: ModuleType) -> None:
    """Make a package import submodules on attribute access, unless it defines `__getattr__`."""
    vars(package).setdefault("__getattr__", partial(submodule, package.__name__))


class _Loader(SourceFileLoader):
    """Loads Arignote's modules with the original builtins, and makes submodules load lazily."""

    def exec_module(self, module: ModuleType) -> None:
        with own_builtins():
            super().exec_module(module)
        if self.is_package(self.name):
            _offer_submodules(module)


class _Finder:
    """An import finder that resolves aliases to the real modules, so no class is defined twice.

    It also makes Arignote's modules load through `_Loader`.
    """

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        loader: Any = self
        if not name.startswith("arignote."):
            return None
        if real_name(name) != name:
            return ModuleSpec(name, loader)
        spec = PathFinder.find_spec(name, path)
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.loader.path)
            return spec
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = _import(module.__name__)


def install() -> None:
    """Install the alias finder ahead of Python's finders, which would load modules twice."""
    sys.meta_path.insert(0, _Finder())
    _offer_submodules(sys.modules["arignote.base"])  # It was imported before this module.
