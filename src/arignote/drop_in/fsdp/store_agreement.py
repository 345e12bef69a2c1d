"""Let workers agree on a value through the distributed store instead of a collective.

This is needed in FSDP code paths that the script may run on only some of the workers.
"""

from __future__ import annotations

import time
from contextlib import suppress

from arignote.base.internals.ddp import default_store
from arignote.base.log import logger
from arignote.drop_in.fsdp import hosts

_LINE_SECONDS = 5.0
"""The estimated time to wait for rank 0. If it arrives later, a warning is just printed twice."""
_known: dict[str, str] = {}


def first_answer(question: str, answer: str, *, after_seconds: float = 0.0) -> str:
    """Return the first answer to `question` that any worker has stored.

    Wait up to `after_seconds` for another worker's answer before proposing `answer`.
    """
    if question not in _known:
        store = default_store()
        key = f"arignote/fsdp/{hosts.grid().token}/{question}"
        deadline = time.monotonic() + after_seconds
        # The store's own wait would print a warning when its time is up.
        while time.monotonic() < deadline and not store.check([key]):
            time.sleep(0.01)
        _known[question] = store.compare_set(key, "", answer).decode()
    return _known[question]


def warn_on_one_worker(subject: str, line: str) -> None:
    """Log a warning on rank 0, or on one other rank if rank 0 does not make this call in time."""
    rank = hosts.grid().everyone.rank
    speaker = str(rank)
    # The script may have destroyed its process group.
    with suppress(RuntimeError, ValueError):
        speaker = first_answer(subject, speaker, after_seconds=_LINE_SECONDS if rank else 0.0)
    if rank in (0, int(speaker)):
        logger.warning(line)
