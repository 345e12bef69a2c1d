"""Hold a worker before its first update, until the launcher has checked the hosts' inputs.

The launcher's side is in `ssh/inputs/check.py`. It talks to the workers through files in the
control directory, so a worker needs no round trip after its first step.
"""

from __future__ import annotations

import os
import posix
import sys
import time
from functools import cache

from arignote.base.errors import ArignoteError
from arignote.base.lazy import torch
from arignote.ssh.worker.backups import is_in_doubt
from arignote.ssh.worker.paths import paths
from arignote.ssh.worker.reports import Stepping, own_rank, report

RELEASED = "released-"
"""The prefix of the file that ends a worker's wait. The worker's PID follows."""
_MOST_SECONDS = 3600.0
_LOOK_SECONDS, _REPORT_SECONDS = 0.005, 0.25
_reported_at = 0.0


@cache
def install() -> None:
    """Permanently hook the steps of all optimizers."""
    is_compiling = torch.compiler.is_compiling

    def hook(*_: object) -> None:
        if not is_compiling():
            before_step()

    sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(hook)


def before_step() -> None:
    """Wait for the check at the first step. Later, report steps while the inputs are in doubt."""
    global _reported_at
    is_recent = _reported_at and time.monotonic() < _reported_at + _REPORT_SECONDS
    if is_recent or not (paths().is_worker and (folder := os.environ.get("ARIGNOTE_CONTROL"))):
        return
    if not _reported_at:
        report(Stepping(own_rank(), os.getpid()))
        _wait_for(f"{folder}/{RELEASED}{os.getpid()}")
    elif is_in_doubt():
        report(Stepping(own_rank()))
    _reported_at = time.monotonic()


def _wait_for(file: str) -> None:
    deadline = time.monotonic() + _MOST_SECONDS
    while not posix.access(file, os.F_OK):
        if time.monotonic() > deadline:
            raise ArignoteError(
                f"the launcher did not finish comparing the hosts' inputs within {_MOST_SECONDS:g} "
                "s. Pass large directories that all hosts already have to --no-copy."
            )
        time.sleep(_LOOK_SECONDS)
