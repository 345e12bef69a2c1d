"""Speed up the startup of test workers by deferring the import of `torch._dynamo`.

Every PyTorch optimizer imports the compiler, which takes as long as importing torch, even when
nothing is compiled. Python runs this file at startup if its directory is on PYTHONPATH (see
`tests/conftest.py`). It also enables `warm_start`, which avoids importing torch in each process.
This file shadows `tests/support/timings/sitecustomize.py`, so it does that file's work too.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from types import ModuleType, SimpleNamespace
from typing import Any

COMPILER = "torch._dynamo"
ANSWERS = {
    ("torch.distributed.distributed_c10d", "trace_rules"): {"clear_lru_cache": lambda: None},
    ("torch.nn.parallel.distributed", "utils"): {"get_optimize_ddp_mode": lambda: "ddp_optimizer"},
}
"""Stubs for `init_process_group` and DDP. Tests marked `cold` use the real compiler instead."""


class Absent(ModuleType):
    """A stub for `torch._dynamo` that imports the real module when anything else is accessed."""

    @staticmethod
    def graph_break(*_: Any, **__: Any) -> None:
        """Do nothing, because no graph is being compiled."""

    @staticmethod
    def disable(function: Callable[..., Any], *_: Any, **__: Any) -> Callable[..., Any]:
        """Return `function` unchanged, because nothing is being compiled."""
        return function

    def __getattr__(self, name: str) -> Any:
        # Code that scans all modules for `__file__` and the like must not trigger the import.
        if name.startswith("__") and name != "__path__":
            raise AttributeError(name)
        if sys.modules.get(COMPILER) is self:
            question = sys._getframe(1).f_globals.get("__name__"), name
            if "/arignote-warm-" in os.environ.get("PYTHONPATH", "") and question in ANSWERS:
                return SimpleNamespace(**ANSWERS[question])
            del sys.modules[COMPILER]
        return getattr(importlib.import_module(COMPILER), name)


sys.modules[COMPILER] = Absent(COMPILER)
# These processes mostly import, which makes many objects and little garbage.
gc.set_threshold(10_000)
if PathFinder.find_spec("supplied_timings"):
    importlib.import_module("supplied_timings").install()
# Another `sitecustomize` may execute this file without having its folder on the path.
if PathFinder.find_spec("warm_start"):
    importlib.import_module("warm_start.stub").hand_over()
