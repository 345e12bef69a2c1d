"""Find the error with which a process has ended in the end of what it has printed."""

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


def error_in(text: str) -> str:
    """Return the line that names the error, or an empty text.

    >>> error_in('Traceback:\\n  File "a.py", line 1\\n    f()\\nKeyError: 3\\nSee the manual.\\n')
    'KeyError: 3'
    """
    text = _RANK.sub("", _COLOR.sub("", text)).replace("\r\n", "\n")
    found = list(_EXCEPTION.finditer(text))
    if found and text.count("\n", found[-1].end()) <= _MOST_LATER_LINES:
        # A launcher within the command only says that its child has failed.
        own = [one for one in found if not _OF_A_PARENT.match(one[1])]
        return (own or found)[-1][1].strip()
    complaints: list[str] = _COMPLAINT.findall("\n".join(text.splitlines()[-3:]))
    return complaints[-1] if complaints else ""
