"""Let the workers' deadlines outlast a link that is away, or a command that is suspended.

TCP resumes by itself, so a worker only has to wait. The launcher decides when a host is lost.
"""

from __future__ import annotations

import os

from arignote.base.env_vars import PATIENCE_VARIABLE

DEFAULT_SECONDS = 300.0
"""The default of `launch.start_timeout_seconds`, for which the launcher waits for a silent host."""
_PAUSES_SECONDS = 300.0
"""The launcher adds up to two of TCP's pauses of 130 s. The rest lets it speak before a worker."""
_SHORTEST_DEFAULT_SECONDS = 300.0
"""No default of ours, of torch or of a framework is shorter, so a user has chosen such a time."""


def variables(start_timeout_seconds: float) -> dict[str, str]:
    """Return the variables by which the workers learn of that setting."""
    is_default = start_timeout_seconds == DEFAULT_SECONDS
    return {} if is_default else {PATIENCE_VARIABLE: repr(start_timeout_seconds)}


def outlasting(timeout_seconds: float, hosts: int) -> float:
    """Return a timeout that is long enough for an outage, unless the user has chosen a short one.

    >>> outlasting(300, hosts=2), outlasting(300, hosts=1), outlasting(60, hosts=2)
    (600.0, 300, 60)
    """
    if hosts == 1 or timeout_seconds < _SHORTEST_DEFAULT_SECONDS:
        return timeout_seconds
    patience = float(os.environ.get(PATIENCE_VARIABLE) or DEFAULT_SECONDS)
    return max(timeout_seconds, patience + _PAUSES_SECONDS)
