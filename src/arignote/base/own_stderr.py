"""Copy a worker's error report to the worker's stderr, which may be redirected to a log file.

The launcher prints the report once for the whole run, so the copy must not reach the terminal.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TextIO

from arignote.base import control
from arignote.base.log import on_own_line

PREFIX = "[arignote rank "
"""Starts each line of the copy, so that the launcher can drop lines that `tee` passes on to it."""
_launcher_streams: list[TextIO] = []
"""The streams other than file descriptors 1 and 2 whose output reaches the launcher's user."""


def add_launcher_stream(stream: TextIO) -> None:
    """Keep the copy out of `stream`, which writes directly to the launcher's own output."""
    _launcher_streams.append(stream)


def copy(text: str, rank: int, stream: TextIO, *, skips_stderr: bool = False) -> None:
    """Write an error report to `stream`, muting any output that would reach the launcher.

    Args:
        skips_stderr: whether the caller writes the error to the process's real stderr itself.
    """
    lines = "".join(f"{PREFIX}{rank}]: {line}\n" for line in text.splitlines())
    # The stream can be any object, and its errors must not hide the error that we are reporting.
    with suppress(Exception), ExitStack() as stack:
        _flush(stream)
        for descriptor in (1, 2):
            if (skips_stderr and descriptor == 2) or not _is_redirected(descriptor):
                stack.enter_context(_muted(descriptor))
        for direct in _launcher_streams:
            if not direct.closed:
                stack.enter_context(_muted(direct.fileno()))
        stream.write(on_own_line(lines))
        _flush(stream)


def _flush(stream: TextIO) -> None:
    # A script's logger may also write to the original streams, which have buffers of their own.
    for one in filter(None, (stream, sys.__stdout__, sys.__stderr__, *_launcher_streams)):
        with suppress(Exception):
            one.flush()


def _is_redirected(descriptor: int) -> bool:
    folder = control.folder()
    if folder is None:
        return False  # Without a launcher, the report itself is written to the real stderr.
    status = os.fstat(descriptor)
    # Over ssh, the pipes and terminals that lead to the launcher are in the control directory.
    if streams := list(folder.glob("stream-*-[12]")):
        return not any(os.path.samestat(status, stream.stat()) for stream in streams)
    # MPI's launchers never give a worker a regular file.
    return stat.S_ISREG(status.st_mode)


@contextmanager
def _muted(descriptor: int) -> Iterator[None]:
    saved, null = os.dup(descriptor), os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, descriptor)
    try:
        yield
    finally:
        os.dup2(saved, descriptor)
        os.close(saved)
        os.close(null)
