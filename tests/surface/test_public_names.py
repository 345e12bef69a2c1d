"""What `import arignote` promises."""

from __future__ import annotations

import subprocess
import sys

import public_surface
import pytest

import arignote
from arignote.base.aliases import ALIASES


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


ATTRIBUTES = """
import sys, warnings, arignote
from functools import reduce
assert arignote.base.files
assert arignote.errors.UserError is arignote.UserError
assert arignote.launch.session.BSP is arignote.BSP
assert not hasattr(arignote, "__main__") and not hasattr(arignote.launch, "nothing")
assert "torch" not in sys.modules
with warnings.catch_warnings(record=True) as seen:
    warnings.simplefilter("always")
    arignote.trainer.attach
assert [w.filename for w in seen if "has moved" in str(w.message)] == ["<string>"], seen
warnings.simplefilter("ignore", DeprecationWarning)
for path in sys.argv[1:]:
    assert reduce(getattr, path.split(".")[1:], arignote) is sys.modules[real_name(path)], path
"""


def test_a_module_is_an_attribute_of_its_package_without_an_import():
    """In each release, a call imported modules, and programs could then name them."""
    facts = public_surface.promised("python arignote.")
    released = {fact.split()[1].partition(":")[0] for fact in facts}
    paths = sorted({*released, *ALIASES, "arignote.frameworks.torch_replica", "arignote.rules.bsp"})
    code = f"from arignote.base.aliases import real_name{ATTRIBUTES}"
    subprocess.run([sys.executable, "-c", code, *paths], check=True)


def test_a_module_that_cannot_be_imported_says_why():
    code = "import sys, arignote; sys.modules['torch'] = None; arignote.models.base"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "import of torch halted" in done.stderr.splitlines()[-1]
