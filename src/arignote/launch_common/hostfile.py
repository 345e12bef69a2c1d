"""Parse hosts from the command line or from an Open MPI, MPICH, PBS or Grid Engine hostfile."""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from arignote.base.errors import UserError
from arignote.base.files import read_text, user_path

_USER = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_HOST = re.compile(rf"((?:{_USER}@)?[A-Za-z0-9][A-Za-z0-9_.-]*)(?::([0-9]{{1,9}}))?")
_IPV6 = r"\[[0-9A-Fa-f:.]+(?:%\w+)?\]"
_ACCOUNT = r"(?:\w[\w.@+\\-]*@)?"
_NAME = rf"{_ACCOUNT}(?:\w[\w.+-]*|{_IPV6})"
_ANY_HOST = re.compile(rf"(ssh://{_NAME}(?::[0-9]{{1,5}})?|{_NAME})(?::([0-9]{{1,9}}))?", re.ASCII)
"""Also matches forms that only ssh accepts, such as `ssh://me@name:port` and `[::1]`."""
_COUNT = re.compile(r"[0-9]{1,9}")
_COMMENT = re.compile(r"(?:#|//)[^\r\n]*|/\*.*?\*/", re.DOTALL)
_GRID_ENGINE = re.compile(r"(\S+\s+[0-9]+)\s+[^\s=]+@[^\s=]+(?:\s+[^\s=]+)?")
"""A line of $PE_HOSTFILE: the host, its slots, the queue and the processors."""
_MEANINGS = {
    **dict.fromkeys(("slots", "count", "cpu"), "slots"),
    **dict.fromkeys(("max_slots", "slots_max", "max_count", "count_max"), "max_slots"),
    **dict.fromkeys(("max_cpu", "cpu_max"), "max_slots"),
    **dict.fromkeys(("user", "username", "user_name"), "user"),
    "ifhn": "ifhn",
    "binding": "binding",
}
"""The keys of Open MPI and MPICH; a hyphen may stand for an underscore."""
_NOT_APPLIED = {
    "ifhn": (
        "Select the network interface with UCX_NET_DEVICES, FI_TCP_IFACE or "
        "launch.mpirun_arguments instead."
    ),
    "binding": "Use launch.bind to control core binding instead.",
}
"""The hostfile keys that Arignote ignores, each with advice on what to use instead."""


@dataclass(frozen=True)
class Host:
    """A host name, optionally with `user@`, and the number of processes (slots) it can run."""

    name: str
    slots: int
    has_count: bool = field(default=True, compare=False)
    """Whether the user specified the number of slots."""

    @property
    def text(self) -> str:
        """The host as a string that `parse_host` accepts, such as `node1:4`."""
        has_no_port = self.name.startswith("ssh://") and not re.search(r":[0-9]+$", self.name)
        # In a URL, the first number is the port.
        return self.name if has_no_port and self.slots == 1 else f"{self.name}:{self.slots}"

    @property
    def suits_mpi(self) -> bool:
        """Whether the host's name is in a format that MPI launchers accept."""
        return _HOST.fullmatch(self.name) is not None


def parse_host(text: str) -> Host:
    """Parse a host of the form `name` or `name:slots`.

    Raises:
        UserError: `text` is not in either form.
    """
    match = _ANY_HOST.fullmatch(text.strip())
    if match is None or not int(match[2] or 1):
        raise UserError(
            f"invalid host {text.strip()!r}: expected NAME or NAME:SLOTS, such as node1:4"
        )
    return Host(match[1], int(match[2] or 1), has_count=bool(match[2]))


def merge_hosts(hosts: Iterable[Host]) -> list[Host]:
    """Merge entries with the same host name by adding up their slots."""
    slots: Counter[str] = Counter()
    has_count: dict[str, bool] = {}
    for host in hosts:
        has_count[host.name] = host.has_count or host.name in slots
        slots[host.name] += host.slots
    return [Host(name, count, has_count[name]) for name, count in slots.items()]


def read_hostfile(path: Path) -> list[Host]:
    """Read the hosts from a hostfile in Open MPI, MPICH, PBS or Grid Engine format.

    If a host appears on several lines, its slots are added up. `^name` excludes a host.

    Raises:
        UserError: the file or a line cannot be read.
    """
    try:
        # Comments may use any encoding. Non-ASCII characters elsewhere are rejected below.
        text = read_text(Path(user_path(str(path))), errors="replace")
    except OSError as error:
        raise UserError(f"cannot read the hostfile {str(path)!r}: {error.strerror}") from None
    text = _COMMENT.sub(lambda comment: re.sub(r"[^\r\n]+", " ", comment[0]), text)
    found: list[Host] = []
    excluded: set[str] = set()
    for number, line in enumerate(re.split(r"\r\n?|\n", text), start=1):
        if not (words := line.strip().strip("\ufeff\x1a")):
            continue
        try:
            host = _parse_line(words.removeprefix("^"))
        except ValueError as error:
            raise UserError(
                f"invalid entry {words!r} on line {number} of the hostfile {str(path)!r}: {error}"
            ) from None
        found.append(host)
        excluded.update([host.name] * words.startswith("^"))
    found = [host for host in found if host.name not in excluded]
    if not found:
        raise UserError(f"the hostfile {str(path)!r} does not list any hosts")
    return merge_hosts(found)


def _parse_line(line: str) -> Host:
    """Parse one hostfile line, raising a ValueError that describes the expected format."""
    invalid_line = "expected NAME slots=N or NAME:N, with at least 1 slot"
    if grid := _GRID_ENGINE.fullmatch(line):
        line = grid[1]
    first, *words = re.sub(r"\s*([=:])\s*", r"\1", line).split() or [""]
    if not (match := _HOST.fullmatch(first)):
        raise ValueError(invalid_line)
    given = {"slots": match[2]} if match[2] else {}
    for word in words:
        key, equals, value = ("slots", "=", word) if _COUNT.fullmatch(word) else word.partition("=")
        option_name = _MEANINGS.get(key.lower().replace("-", "_"))
        if not (option_name and equals and value):
            raise ValueError(
                f"{invalid_line}. {key!r} is not one of the supported options (slots=, max_slots=, "
                "user= and ifhn=)."
            )
        if given.setdefault(option_name, value) != value:
            raise ValueError(
                f"{option_name} is specified twice with different values. Keep only one of them."
            )
        if option_name in _NOT_APPLIED:
            _say_not_applied(option_name)
    counts = [given[key] for key in ("slots", "max_slots") if key in given] or ["1"]
    if not all(map(_COUNT.fullmatch, counts)) or not int(counts[0]):
        raise ValueError(invalid_line)
    if int(counts[0]) > int(counts[-1]):
        raise ValueError("slots is greater than max_slots. Correct one of the two values.")
    name = f"{given['user']}@{match[1]}" if "user" in given else match[1]
    if not _HOST.fullmatch(name) or ":" in name:
        raise ValueError("expected a single plain user name")
    return Host(name, int(counts[0]), has_count=bool(given.keys() & {"slots", "max_slots"}))


@cache
def _say_not_applied(key: str) -> None:
    sys.stderr.write(f"arignote: ignoring {key}= in the hostfile. {_NOT_APPLIED[key]}\n")
