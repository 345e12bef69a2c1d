"""For worker processes of tests: torch without its compiler, until something asks for it.

Every optimizer of torch imports the compiler, as long an import as that of torch itself, only
to say that here is nothing to compile. Python reads this file at its start, if its folder is
on PYTHONPATH (`tests/conftest.py`). It also lets `warm_start` save the import of torch itself.
It hides the `sitecustomize` of `tests/support/timings`, and so does that file's work too.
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
"""What `init_process_group` and DDP ask. In a `cold` test, they get the real compiler."""


class Absent(ModuleType):
    """What torch asks of its compiler while nothing is compiled; all else brings the real one."""

    @staticmethod
    def graph_break(*_: Any, **__: Any) -> None:
        """There is no graph."""

    @staticmethod
    def disable(function: Callable[..., Any], *_: Any, **__: Any) -> Callable[..., Any]:
        """It is not compiled anyway."""
        return function

    def __getattr__(self, name: str) -> Any:
        # Whoever looks through all modules is content without a file or the like.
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
