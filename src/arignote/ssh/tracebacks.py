"""Extract error messages and Python tracebacks from a process's output.

An agent prints to the stderr of its ssh connection, and torchrun and the workers' wrappers print to
torchrun's log. The user sees neither stream, so the launcher shows the tracebacks in them.
"""

from __future__ import annotations

import re

_RANK = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
_COLOR = re.compile(r"\x1b\[[\d;]*m")
_EXCEPTION = re.compile(r'^  File ".*\n(?:    .*\n)*([A-Za-z_][\w.]*(?::.*)?)$', re.MULTILINE)
"""The first line of an exception follows the last frame of its traceback."""
_OF_A_PARENT = re.compile(r"[\w.]*(CalledProcessError|ChildFailedError)")
_COMPLAINT = re.compile(r"^(?:\S+: )?error: .*|^\S+: .*not found$", re.IGNORECASE | re.MULTILINE)
"""Matches the final error line of argparse, click or a shell."""
_MOST_LATER_LINES = 20
"""If more lines follow an exception, the script has probably caught it."""
_TRACEBACK = re.compile(
    r"Traceback \(most recent call last\):\n(?: .*\n)+(?P<error>.*)"
    r"|(?P<fatal>Fatal Python error: .*)(?:\n(?: .*|.*\(most recent call first\):|$))*",
    re.MULTILINE,
)


def crashes_in(log: str) -> dict[str, str]:
    """Return the tracebacks in `log`, keyed by their error messages.

    Errors from torch.distributed are omitted. torchrun raises them only for a lost peer or a
    failed child process, which `cause.py` reports more concisely.
    """
    found = {
        match["error"] or match["fatal"]: match[0].rstrip() for match in _TRACEBACK.finditer(log)
    }
    return {
        error: text
        for error, text in found.items()
        if error and not error.startswith("torch.distributed.")
    }


def error_in(text: str) -> str:
    """Return the line with the final error message in a process's output, or an empty string.

    >>> error_in('Traceback:\\n  File "a.py", line 1\\n    f()\\nKeyError: 3\\nSee the manual.\\n')
    'KeyError: 3'
    """
    text = _RANK.sub("", _COLOR.sub("", text)).replace("\r\n", "\n")
    found = list(_EXCEPTION.finditer(text))
    if found and text.count("\n", found[-1].end()) <= _MOST_LATER_LINES:
        # Skip a nested launcher's exception, which says only that its child process failed.
        own = [traceback for traceback in found if not _OF_A_PARENT.match(traceback[1])]
        return (own or found)[-1][1].strip()
    complaints: list[str] = _COMPLAINT.findall("\n".join(text.splitlines()[-3:]))
    return complaints[-1] if complaints else ""
