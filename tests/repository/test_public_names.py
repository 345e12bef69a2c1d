"""The names in docs/api.md can be imported, and `import arignote` stays light."""

from __future__ import annotations

import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

import arignote

PAGE = (Path(__file__).parents[2] / "docs/api.md").read_text(encoding="utf-8")


def test_every_name_in_the_reference_can_be_imported():
    names = re.findall(r"^::: (\S+)", PAGE, re.MULTILINE)
    for module, cell in re.findall(r"^\| `(arignote[\w.]+)` \|([^|]*)", PAGE, re.MULTILINE):
        names += [module, *(f"{module}:{name}" for name in re.findall(r"`(\w+)`", cell))]
    assert {"arignote.attach", "arignote.horovod", "arignote.bench.ddp:DDP"} <= set(names)
    for name in names:
        pkgutil.resolve_name(name)


@pytest.mark.parametrize("module", ["errors", "registry", "models.gpt", "compat.attach"])
def test_an_undocumented_path_is_not_an_alias(module):
    with pytest.raises(ModuleNotFoundError):
        __import__(f"arignote.{module}")


@pytest.mark.parametrize("name", arignote.__all__)
def test_every_name_resolves(name):
    value = getattr(arignote, name)
    assert callable(value)
    assert value.__name__ == name
    assert value.__doc__


def test_dir_lists_them():
    assert dir(arignote) == sorted(arignote.__all__)
    assert len(set(arignote.__all__)) == len(arignote.__all__)


@pytest.mark.parametrize("name", ["bsp", "Trainer", "_private"])
def test_an_unknown_attribute(name):
    with pytest.raises(AttributeError, match=f"module 'arignote' has no attribute '{name}'"):
        getattr(arignote, name)
    assert not hasattr(arignote, name)


def test_the_version():
    assert [part.isdigit() for part in arignote.__version__.split(".")] == [True] * 3


def test_importing_it_imports_nothing_heavy():
    code = (
        "import sys, arignote; arignote.UserError; arignote.BSP\n"
        "print([m for m in ('torch', 'mpi4py', 'numpy', 'matplotlib') if m in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"
