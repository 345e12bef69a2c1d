"""Find the errors and tracebacks in what a process has printed.

An agent prints to the stderr of its ssh connection. The standby and the workers' wrappers print to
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
"""argparse, click and a shell end with such a line."""
_MOST_LATER_LINES = 20
"""If more lines follow an exception, the script has probably caught it."""
_TRACEBACK = re.compile(
    r"Traceback \(most recent call last\):\n(?: .*\n)+(?P<error>.*)"
    r"|(?P<fatal>Fatal Python error: .*)(?:\n(?: .*|.*\(most recent call first\):|$))*",
    re.MULTILINE,
)


def crashes_in(log: str) -> dict[str, str]:
    """Return the tracebacks in `log`, each under the line that names its error.

    The errors of torch.distributed are left out. With those, torchrun only reports a lost peer
    or a failed child, and `cause.py` says that in one line.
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
    """Return the line that names the error, or an empty text.

    >>> error_in('Traceback:\\n  File "a.py", line 1\\n    f()\\nKeyError: 3\\nSee the manual.\\n')
    'KeyError: 3'
    """
    text = _RANK.sub("", _COLOR.sub("", text)).replace("\r\n", "\n")
    found = list(_EXCEPTION.finditer(text))
    if found and text.count("\n", found[-1].end()) <= _MOST_LATER_LINES:
        # A launcher within the command only says that its child has failed.
        own = [traceback for traceback in found if not _OF_A_PARENT.match(traceback[1])]
        return (own or found)[-1][1].strip()
    complaints: list[str] = _COMPLAINT.findall("\n".join(text.splitlines()[-3:]))
    return complaints[-1] if complaints else ""
