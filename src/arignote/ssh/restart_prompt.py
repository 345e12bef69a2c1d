"""Offer to rerun a failed command with options that upload what a remote host was missing."""

from __future__ import annotations

import os
import select
import sys
import termios
import time
from collections.abc import Sized
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from arignote.ssh.job import Job
from arignote.ssh.remedy import Remedy

_ANSWER_SECONDS = 30.0
_LOOK_SECONDS = 0.1


class Lack(NamedTuple):
    """The files, models and environment variables that a failed worker's host was missing."""

    host: str
    things: list[str]
    """A description of each missing item, including the file count and size if it has files."""
    remedy: Remedy

    def question(self) -> str:
        """Return the yes/no prompt, which lists everything that a rerun would add."""
        things, remedy = self.things, self.remedy
        listed = " and ".join(filter(None, [", ".join(things[:-1]), things[-1]]))
        action = f"Copy {'it' if len(things) == 1 else 'them'}"
        action = f"Add {remedy}" if remedy.environment or remedy.copy_gb else action
        return f"{self.host} is missing {listed}. {action} and restart? [y/N]"


def can_ask() -> bool:
    """Return whether this process is in the foreground of a terminal and can prompt the user."""
    with suppress(OSError):
        return os.isatty(2) and os.tcgetpgrp(0) == os.getpgrp()
    return False


def confirm(question: str, asked: Sized) -> bool:
    """Ask a yes/no question on the terminal. A timeout or a signal in `asked` counts as no."""
    answer, deadline = b"", time.monotonic() + _ANSWER_SECONDS
    with suppress(OSError, termios.error):
        # Discard anything that the user typed during the run.
        termios.tcflush(0, termios.TCIFLUSH)
        sys.stderr.write(f"arignote: {question} ")
        sys.stderr.flush()
        while not asked and time.monotonic() < deadline and can_ask():
            if select.select([0], [], [], _LOOK_SECONDS)[0] and can_ask():
                answer = os.read(0, select.PIPE_BUF)
                break
        if not answer.endswith(b"\n"):
            sys.stderr.write("\n")
    return answer.strip().lower() in (b"y", b"yes") and not asked


def with_remedy(job: Job, remedy: Remedy) -> Job:
    """Return a copy of `job` with the options in `remedy` added."""
    settings = job.settings
    changes = {
        "environment": type(settings.environment)(remedy.environment or settings.environment),
        "copy_gb": float(remedy.limit_gb) if remedy.copy_gb else settings.copy_gb,
    }
    copies = [*job.copies, *remedy.copies]
    return replace(job, settings=settings.model_copy(update=changes), copies=copies)
