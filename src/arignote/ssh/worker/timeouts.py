"""Extend collective timeouts so that slow checkpoint downloads do not trigger them.

While a worker downloads a checkpoint, the others may already be waiting in a collective. A timeout
cannot change once its collective has started, so all workers extend it in advance: the writer right
after it saves the checkpoint, and the others at the next barrier.
"""

from __future__ import annotations

import math
from datetime import timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from arignote.base.internals.timeouts import Extension

_extension: Extension | None = None
_allowed_seconds = 0


def allow_for_files(seconds: float) -> None:
    """Extend the timeouts of collectives by `seconds`, replacing any previous extension."""
    global _extension, _allowed_seconds
    if not (seconds or _allowed_seconds):
        return
    from arignote.base.internals.timeouts import Extension
    from arignote.comm.base import Communicator

    Communicator.seconds_for_files = _allowed_seconds = math.ceil(seconds)
    _extension = _extension or Extension()
    _extension.change_to(timedelta(seconds=_allowed_seconds))
