"""Each agent has a tag that names its launcher, so that a later run can tell whether that is gone.

Silence proves nothing, since a launcher may be suspended or cut off. Only its own host can know.
"""

from __future__ import annotations

import hashlib
import os
import platform
import uuid
from contextlib import suppress
from functools import cache
from pathlib import Path

TAG_VARIABLE = "ARIGNOTE_AGENT"
"""The agent and the command of its tunnel are started with their tag in this variable."""
_MACHINE_ID = Path("/etc/machine-id")
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_CARDS = Path("/sys/class/net")


def new_tag() -> str:
    """Return a tag for an agent of this process."""
    pid = os.getpid()
    return f"{_host()}.{_digest(_text_of(_BOOT_ID))}.{pid}.{start_of(pid)}.{uuid.uuid4().hex[:8]}"


def is_launcher_gone(tag: str) -> bool:
    """Return whether the launcher of this tag has run on this host, and no longer exists."""
    match tag.split("."):
        case [host, boot, pid, start, _] if host == _host() and pid.isdecimal():
            return boot != _digest(_text_of(_BOOT_ID)) or start_of(int(pid)) != start
    return False


def start_of(pid: int) -> str:
    """Return what tells a process from a later one with its id; empty if it has ended."""
    return start_in(_text_of(Path(f"/proc/{pid}/stat")))


def start_in(stat: str) -> str:
    """Return `start_of` for the process whose `/proc/PID/stat` has this text."""
    # The state follows the program's name in brackets, and the time of the start is field 22.
    fields = stat.rpartition(")")[2].split()
    return fields[19] if len(fields) > 19 and fields[0] not in "ZX" else ""


@cache
def _host() -> str:
    """Return a name for this account's view of this host's processes, also across a reboot."""
    machine = _text_of(_MACHINE_ID)
    # Clones of a machine or of a container share its id, but no network card.
    cards = sorted(_text_of(card.with_name("address")) for card in _CARDS.glob("*/device"))
    lasting = [machine, *cards] if machine and cards else [_text_of(_BOOT_ID)]
    namespace = ""
    with suppress(OSError):
        namespace = str(Path("/proc/self/ns/pid").readlink())
    return _digest(repr([*lasting, platform.node(), namespace, os.geteuid()]))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _text_of(file: Path) -> str:
    with suppress(OSError):
        return file.read_text(errors="replace").strip()
    return ""
