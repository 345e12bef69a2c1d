"""Let workers agree where the script need not make a call on all, so that no collective can."""

from __future__ import annotations

import time
from contextlib import suppress

from arignote.base.internals.ddp import default_store
from arignote.base.log import logger
from arignote.unchanged.fsdp import hosts

_LINE_SECONDS = 5.0
"""If worker 0 comes later than that, a line merely appears twice. This is an estimate."""
_known: dict[str, str] = {}


def first(question: str, answer: str, *, after_seconds: float = 0.0) -> str:
    """Return the first answer of any worker, and give `answer` if none comes within that time."""
    if question not in _known:
        store = default_store()
        key = f"arignote/fsdp/{hosts.grid().token}/{question}"
        deadline = time.monotonic() + after_seconds
        # The store's own wait would print a warning when its time is up.
        while time.monotonic() < deadline and not store.check([key]):
            time.sleep(0.01)
        _known[question] = store.compare_set(key, "", answer).decode()
    return _known[question]


def say(subject: str, line: str) -> None:
    """Print a line on worker 0, or on one other worker if worker 0 does not get here."""
    rank = hosts.grid().everyone.rank
    speaker = str(rank)
    # The script may have destroyed its process group.
    with suppress(RuntimeError, ValueError):
        speaker = first(subject, speaker, after_seconds=_LINE_SECONDS if rank else 0.0)
    if rank in (0, int(speaker)):
        logger.warning(line)
