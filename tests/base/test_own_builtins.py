"""What we import or compile late does not depend on what a script has replaced."""

import builtins
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import arignote
from arignote.base.own_builtins import own_builtins

REPLACES = """
import builtins, functools, os, sys, warnings

class Log:
    def write(self, text):
        os.write(2, text.encode())
    def flush(self):
        pass

def wrapped(function):
    return lambda *arguments, **options: function(*arguments, **options)

for name in "input open breakpoint abs len max min round sorted sum __import__".split():
    setattr(builtins, name, wrapped(getattr(builtins, name)))
builtins.print = functools.partial(print, flush=True)
sys.stdin, sys.stdout, sys.stderr, warnings.warn = None, Log(), Log(), lambda *_, **__: None
replaced = dict(vars(builtins))
"""
KEEPS = "assert replaced.items() <= vars(builtins).items() and type(sys.stdout) is Log"
COMPILES = """
import numpy
from arignote.base import jit
values = numpy.array([1, -3], "float32")
assert jit.largest_magnitude(values) == numpy.float32(3).view("int32")
"""
IMPORTS = """
from importlib import import_module
from importlib.util import find_spec
for name in sys.argv[1:]:
    if find_spec("triton" if "triton" in name else name.partition(".")[0]):
        import_module(name)
"""


@pytest.mark.cold
@pytest.mark.parametrize("first", ["", "import arignote, gc; gc.freeze()"], ids=["script", "we"])
def test_numba_compiles_and_loads_whoever_comes_first(first, tmp_path):
    program = "\n".join([first, REPLACES, COMPILES, KEEPS])
    environment = os.environ | {"NUMBA_CACHE_DIR": str(tmp_path)}
    for _ in ("compiles", "loads"):
        subprocess.run([sys.executable, "-c", program], env=environment, check=True)


@pytest.mark.cold
def test_each_late_import_of_a_worker_succeeds():
    top = Path(arignote.__file__).parent
    parts = "base", "comm", "exchange", "recorder", "replica", "rules", "session", "drop_in"
    source = "".join(path.read_text() for part in parts for path in (top / part).rglob("*.py"))
    late = r"(?m)^ +from ([\w.]+) import |^ +import ([\w.]+)$|import_module\(\"([\w.]+)\""
    # Numba comes after our own modules, one of which imports it.
    names = sorted(set(map("".join, re.findall(late, source))))
    assert {"arignote.rules.trickle.passes.with_numba", "psutil"} <= set(names)
    program = "\n".join(["import torch", REPLACES, IMPORTS, KEEPS])
    subprocess.run([sys.executable, "-c", program, *names], check=True)


def test_the_script_gets_its_own_back_when_the_last_thread_has_left(monkeypatch):
    own, theirs = print, lambda *_: None
    monkeypatch.setattr(builtins, "print", theirs)
    first = ExitStack()
    first.enter_context(own_builtins())
    with pytest.raises(ImportError), own_builtins():
        first.close()
        assert print is own
        raise ImportError
    assert print is theirs
