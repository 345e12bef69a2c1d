"""Arignote's logger. It is silent in library use; only the workers' entry points set it up."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager

logger = logging.getLogger("arignote")
logger.addHandler(logging.NullHandler())
session_logger = logging.LoggerAdapter(logger, {"of_session": True})
"""The logger for a session, its engine and its rule. Under FSDP, each shard has such a session."""
ONCE = {"once": True}
"""The `extra` of a message that is the same in all processes, so that only worker 0 prints it."""


def set_up(rank: int, *, verbose: bool = False, loader: bool = False) -> None:
    """Send this process's warnings to stderr, and with `verbose` also its info messages."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(f"arignote: worker {rank}: %(message)s"))
    if rank or loader:
        handler.addFilter(lambda record: not hasattr(record, "once"))
    logger.addHandler(handler)
    logger.setLevel(logging.INFO if verbose else logging.WARNING)
    logger.propagate = False


@contextmanager
def collected_warnings() -> Iterator[list[str]]:
    """Collect the warnings logged inside the block in a list instead of printing them."""
    lines: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING:
            lines.append(record.getMessage())
        return record.levelno < logging.WARNING

    logger.addFilter(collect)
    try:
        yield lines
    finally:
        logger.removeFilter(collect)


def on_own_line(text: str) -> str:
    """Prefix `text` with a newline if a tqdm progress bar is active."""
    # `tqdm.write` would take a lock and draw on other streams, so it could hang or raise.
    bars = getattr(getattr(sys.modules.get("tqdm"), "tqdm", None), "_instances", None)
    return f"\n{text}" if bars else text


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return on_own_line(super().format(record))
