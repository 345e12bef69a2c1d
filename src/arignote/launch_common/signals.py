"""Handle the launcher's stop signals, and describe the signals that kill workers."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def stop_signals(asked: list[int]) -> Iterator[None]:
    """Catch stop signals such as SIGINT and SIGTERM, and append them to `asked` instead."""
    numbers: tuple[int, ...] = ()
    if threading.current_thread() is threading.main_thread():
        numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
        # Under nohup, SIGHUP is ignored and must stay that way.
        numbers += () if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else (signal.SIGHUP,)
    handlers = {n: signal.signal(n, lambda number, _: asked.append(number)) for n in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def is_in_background(terminal: int) -> bool:
    """Return whether a read from this terminal would stop the launcher with SIGTTIN."""
    try:
        return os.tcgetpgrp(terminal) != os.getpgrp()
    except OSError:
        # After `setsid` or `su -c`, it is not our controlling terminal, so reading is safe.
        return False


def killed_by(number: int) -> str:
    """Return a phrase such as "was killed by SIGKILL" for a signal number."""
    if number == signal.SIGBUS:
        return (
            "was killed by SIGBUS, which can happen when /dev/shm is full (run `df /dev/shm` on "
            "that host to check)"
        )
    if number not in set(signal.Signals):
        return f"was killed by signal {number}"
    return f"was killed by {signal.Signals(number).name}"
