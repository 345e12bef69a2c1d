"""Find the tracebacks of our own processes in what a host has printed.

An agent prints to the stderr of its ssh connection. The standby and the keepers print to
torchrun's log. The user sees neither stream, so the launcher shows the tracebacks in them.
"""

from __future__ import annotations

import re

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
    found = {one["error"] or one["fatal"]: one[0].rstrip() for one in _TRACEBACK.finditer(log)}
    return {
        error: text
        for error, text in found.items()
        if error and not error.startswith("torch.distributed.")
    }
