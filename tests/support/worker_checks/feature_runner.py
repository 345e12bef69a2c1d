"""Run a program's `check_*` functions on several backends, each in a new default process group.

    arignote run -n 2 PROGRAM.py BACKEND[,BACKEND] [PATTERN]

A check is a function whose name starts with `check_`. Running it over gloo shows that it asks for
nothing that torch does not do. Those marked `only_ours` are left out there.
"""

from __future__ import annotations

import faulthandler
import os
import re
import sys
import traceback
import warnings
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

import arignote

RANK, SIZE = arignote.rank(), arignote.size()
TOTAL = SIZE * (SIZE + 1) // 2
"""The sum of `own()` over all workers."""
RIGHT, LEFT = (RANK + 1) % SIZE, (RANK - 1) % SIZE
_IS_FORWARDED = "ARIGNOTE_CONNECT" in os.environ
STORE = dist.FileStore("store") if _IS_FORWARDED else next(dist.rendezvous("mpi://"))[0]


def own(*shape: int, rank: int = RANK) -> torch.Tensor:
    """Return a tensor that is filled with 1 + the worker's rank."""
    return torch.full(shape or (2,), rank + 1.0)


def equal(got: torch.Tensor, expected: Any) -> None:
    """Assert that `got` is close to a tensor, or that all its elements are close to a scalar."""
    wanted = torch.as_tensor(expected, dtype=got.dtype)
    torch.testing.assert_close(got, wanted.expand_as(got) if wanted.dim() == 0 else wanted)


def error_of(function: Callable[..., Any], *arguments: Any, **options: Any) -> str:
    """Call a function that must raise an error, and return the error message."""
    try:
        function(*arguments, **options)
    except (RuntimeError, ValueError, TypeError) as error:
        return str(error)
    raise AssertionError("no error")


def only_ours(check: Any) -> Any:
    """Mark a check to be skipped on gloo, which does not guarantee the behavior."""
    check.only_ours = True
    return check


def main(namespace: dict[str, Any]) -> None:
    """Run the `check_*` functions in `namespace`, and exit with code 1 if any fails."""
    backends, pattern = [*sys.argv[1:], ""][:2]
    warnings.simplefilter("ignore")
    faulthandler.enable()
    failed = False
    for backend in backends.split(","):
        for name, check in list(namespace.items()):
            if not (name.startswith("check_") and re.search(pattern, name)):
                continue
            if backend != "arignote" and hasattr(check, "only_ours"):
                continue
            faulthandler.dump_traceback_later(600, exit=True)
            store = dist.PrefixStore(f"{backend} {name}", STORE)
            dist.init_process_group(backend, None, timedelta(seconds=280), SIZE, RANK, store)
            torch.manual_seed(0)
            error = ""
            try:
                check()
            except Exception:
                error = f"worker {RANK}: {traceback.format_exc(limit=-5)}"
            errors = "".join(arignote.allgather_object(error))
            arignote.print(f"{'fails' if errors else 'holds'} over {backend}: {name}", flush=True)
            arignote.print(errors, end="")
            failed |= bool(errors)
            if dist.is_initialized():
                dist.destroy_process_group()
    faulthandler.cancel_dump_traceback_later()
    sys.exit(failed)
