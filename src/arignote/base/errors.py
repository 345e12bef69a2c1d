"""The exceptions that Arignote raises on purpose.

    ArignoteError                    one line for the user, no traceback
    ├── UserError                    a mistake in what was asked: exit code 2
    │   └── DataError                a data set that is not what it should be
    ├── NotANumberError              the loss stopped being a number: exit code 2
    ├── CheckpointError              a checkpoint that cannot be used: exit code 2
    ├── RunFolderError               a run can no longer write into its folder: exit code 1
    ├── LoaderError                  a loader did not deliver a batch: exit code 1
    ├── WorkerError                  an uncaught exception in a worker: exit code 1
    └── LostWorkerError              a worker did not respond in time: exit code 1

    ForeignError                     an exception from other people's code in another process

A message says what we got, what is allowed and what to do, in one line.
"""

from __future__ import annotations

import difflib
import sys
from collections.abc import Iterable, Sequence


class ArignoteError(RuntimeError):
    """Base of all errors that are reported to the user in one line, without a traceback.

    It is a RuntimeError, so that code written for torch.distributed's errors catches it too.
    """

    exit_code = 2


class UserError(ArignoteError):
    """What the user asked for cannot be done as asked."""


class DataError(UserError):
    """A data set is missing, damaged or of the wrong shape; the message names the file."""


class NotANumberError(ArignoteError):
    """The loss of a worker is NaN or infinite; the message names the worker and the step."""


class CheckpointError(ArignoteError):
    """A checkpoint is damaged, or belongs to another run or model."""


class LostWorkerError(ArignoteError):
    """A worker did not respond before the deadline; the message names it."""

    exit_code = 1


class RunFolderError(ArignoteError):
    """The folder of a run was deleted, or its summary cannot be written."""

    exit_code = 1


class LoaderError(ArignoteError):
    """A loader has stalled or died repeatedly; the message names it."""

    exit_code = 1


class WorkerError(ArignoteError):
    """An uncaught exception in a worker; the message contains its traceback."""

    exit_code = 1


class ForeignError(Exception):
    """Code that is not ours raised in another process; the text is its traceback there."""


def require_linux(advice: str = "") -> None:
    """Raise a UserError on any other operating system; `advice` replaces the usual one."""
    system: str = sys.platform
    if system != "linux":
        name = {"darwin": "macOS", "win32": "Windows"}.get(system, system)
        way = "WSL 2" if system == "win32" else "a container or a virtual machine"
        advice = (
            advice or f"Log in to your first Linux host and run the command there, or use {way}."
        )
        raise UserError(sentences(f"Arignote requires Linux, but this machine runs {name}", advice))


def quantity(number: int, noun: str) -> str:
    """Return a number with its noun for a message, such as `1 worker` or `2 workers`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def sentences(*messages: str) -> str:
    """Join the non-empty messages with spaces, adding a period between them if one is missing.

    Capitalization and the final period are left to the caller, because a message may start with a
    host name or end with a command.

    >>> sentences("b is full", "", "Free some space.", "c is full too")
    'b is full. Free some space. c is full too'
    """
    text = ""
    for message in filter(None, messages):
        if text:
            text += " " if text.endswith((".", "?", "!")) else ". "
        text += message
    return text


def unknown(kind: str, got: str, known: Iterable[str], meant: str = "") -> str:
    """Return the message for an unknown name, which suggests the nearest and lists all known ones.

    Args:
        meant: a name to suggest instead of the nearest one.

    >>> unknown("rule", "bps", ["bsp", "easgd"])
    "unknown rule 'bps': did you mean 'bsp'? known: bsp, easgd"
    """
    names = sorted(known)
    near = difflib.get_close_matches(got, names, n=1, cutoff=0.5)
    hint = f"did you mean {(meant or near[0])!r}? " if meant or near else ""
    choices = f"known: {', '.join(names)}" if names else "there are none"
    return f"unknown {kind} {got!r}: {hint}{choices}"


def shorten(names: Sequence[str]) -> str:
    """Return names for a message, such as `h1, h2, h3 and 4 more`."""
    more = f" and {len(names) - 3} more" if len(names) > 4 else ""
    return ", ".join(names[:3] if more else names) + more


def as_last_line(message: str) -> str:
    """Return an error as one line, whatever it quotes. A worker's traceback stays as it is."""
    if message.startswith("arignote:"):
        return message
    escaped = "".join(c if c.isprintable() else ascii(c)[1:-1] for c in message)
    return f"arignote: error: {escaped}"


def failed(message: str) -> ArignoteError:
    """Return an error of the run, not of the user, with exit code 1."""
    error = ArignoteError(message)
    error.exit_code = 1
    return error
