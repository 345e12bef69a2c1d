"""Tag each agent process with its launcher's identity, so that later runs can detect orphans.

A silent launcher may just be suspended or disconnected, so only its host can tell that it exited.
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
"""The environment variable that holds the tag of an agent and of its tunnel's remote command."""
_MACHINE_ID = Path("/etc/machine-id")
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_CARDS = Path("/sys/class/net")


def new_tag() -> str:
    """Return a unique agent tag that encodes this process's host, boot, PID and start time."""
    pid = os.getpid()
    return f"{_host()}.{_digest(_text_of(_BOOT_ID))}.{pid}.{start_of(pid)}.{uuid.uuid4().hex[:8]}"


def is_launcher_gone(tag: str) -> bool:
    """Return whether the launcher that created `tag` ran on this host and has since exited."""
    match tag.split("."):
        case [host, boot, pid, start, _] if host == _host() and pid.isdecimal():
            return boot != _digest(_text_of(_BOOT_ID)) or start_of(int(pid)) != start
    return False


def start_of(pid: int) -> str:
    """Return a process's start time, or an empty string if the process has exited.

    Together with the PID, the start time identifies a process even if PIDs are reused.
    """
    return start_in(_text_of(Path(f"/proc/{pid}/stat")))


def start_in(stat: str) -> str:
    """Parse the start time from the text of `/proc/PID/stat`, or return "" for a dead process."""
    # The process state follows the parenthesized program name. The start time is field 22.
    fields = stat.rpartition(")")[2].split()
    return fields[19] if len(fields) > 19 and fields[0] not in "ZX" else ""


@cache
def _host() -> str:
    """Return an ID for this machine, user and PID namespace, stable across reboots if possible."""
    machine = _text_of(_MACHINE_ID)
    # Cloned machines and containers share a machine ID, but not a physical network card.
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
