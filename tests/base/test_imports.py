"""A patch waits for the end of its module's import, wherever that import has got to."""

import os
import subprocess
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

import pytest

MODULE = """
import os
from arignote.base.internals.imports import after_import
if not os.path.exists(__file__ + ".tried"):
    open(__file__ + ".tried", "w").close()
    for number in range(2):
        after_import(__name__, lambda number=number: __import__(__name__).calls.append(number))
    assert not {fails}
calls = []
"""


@pytest.mark.parametrize("fails", [False, True])
def test_a_module_that_is_being_imported_is_patched_at_its_end(tmp_path, monkeypatch, fails):
    name = f"half_imported_{fails}"
    (tmp_path / f"{name}.py").write_text(MODULE.format(fails=fails))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    if fails:
        with pytest.raises(AssertionError):
            import_module(name)
    module = import_module(name)
    del sys.modules[name]
    assert module.calls == [0, 1] and type(module.__spec__) is ModuleSpec


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize(
    ("first_line", "target"),
    [
        ("from transformers import Trainer", ("Trainer", "train")),
        ("from transformers.trainer import Trainer", ("Trainer", "train")),
        ("from lightning import Trainer", ("Trainer", "_teardown")),
    ],
)
def test_a_framework_may_be_the_first_to_import_torch(first_line, target):
    code = f"""{first_line}
from arignote.base.internals import registry
assert {target} in registry.applied.values(), registry.applied
"""
    variables = os.environ | {"ARIGNOTE_STARTED": "1", "ARIGNOTE_RULE": "auto"}
    variables.pop("PYTHONPATH", None)
    subprocess.run([sys.executable, "-c", code], env=variables, check=True)


@pytest.mark.cold
@pytest.mark.parametrize(
    ("code", "variables", "expected"),
    [
        ("import torch", {}, "None"),
        ("import torch", {"ARIGNOTE_RULE": "qsgd"}, "1"),
        ("import arignote", {"ARIGNOTE_WORKERS": "2"}, "1"),
        ("import arignote", {"ARIGNOTE_CONTROL": "/run", "THP_MEM_ALLOC_ENABLE": "0"}, "0"),
    ],
)
def test_only_a_run_gets_huge_pages(code, variables, expected):
    outside = {k: v for k, v in os.environ.items() if not k.startswith(("THP_", "ARIGNOTE_"))}
    code += "; import os; print(os.environ.get('THP_MEM_ALLOC_ENABLE'))"
    output = subprocess.check_output([sys.executable, "-c", code], env=outside | variables)
    assert output.decode().strip() == expected
