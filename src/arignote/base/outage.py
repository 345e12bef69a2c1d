"""Extend the workers' timeouts so that they survive a network outage or a suspended launcher.

TCP resumes by itself, so a worker only has to wait. The launcher decides when a host is lost.
"""

from __future__ import annotations

import os

from arignote.base.env_vars import PATIENCE_VARIABLE

DEFAULT_SECONDS = 300.0
"""The default of `launch.start_timeout_seconds`: how long the launcher waits for a silent host."""
_PAUSES_SECONDS = 300.0
"""Covers two TCP backoffs of 130 s, plus a margin so that the launcher reports before a worker."""
_SHORTEST_DEFAULT_SECONDS = 300.0
"""No default in Arignote, PyTorch or a framework is shorter, so the user chose any shorter one."""


def variables(start_timeout_seconds: float) -> dict[str, str]:
    """Return the environment variables that pass a non-default start timeout to the workers."""
    is_default = start_timeout_seconds == DEFAULT_SECONDS
    return {} if is_default else {PATIENCE_VARIABLE: repr(start_timeout_seconds)}


def timeout_for_outage(timeout_seconds: float, hosts: int) -> float:
    """Return a timeout that is long enough for an outage, unless the user has chosen a short one.

    >>> timeout_for_outage(300, hosts=2), timeout_for_outage(300, hosts=1)
    (600.0, 300)
    >>> timeout_for_outage(60, hosts=2)
    60
    """
    if hosts == 1 or timeout_seconds < _SHORTEST_DEFAULT_SECONDS:
        return timeout_seconds
    patience = float(os.environ.get(PATIENCE_VARIABLE) or DEFAULT_SECONDS)
    return max(timeout_seconds, patience + _PAUSES_SECONDS)
