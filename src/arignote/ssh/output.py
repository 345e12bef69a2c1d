"""Filter the output of the workers and torchrun, and keep its tail to diagnose failures."""

from __future__ import annotations

import os
import re
from collections import defaultdict

from arignote.base import own_stderr
from arignote.base.failure import has_lost_peer
from arignote.ssh.console import Console, Terminal
from arignote.ssh.folders import Folders
from arignote.ssh.protocol.events import Printed
from arignote.ssh.tracebacks import crashes_in, error_in

_LAST_BYTES = 1 << 15
_ERROR_BYTES = 8192
_LOG_CHARACTERS = 100_000
_NO_NAME = re.compile(rb"\[W[^\n]*\[c10d\] The hostname of the client socket cannot be [^\n]*\n")
"""Matches a harmless torch warning about a failed reverse DNS lookup of ::ffff:127.0.0.1."""
_COPY = own_stderr.PREFIX.encode()
_COPIED_LINE = re.compile(rb"^.*%b.*\n?" % re.escape(_COPY), re.MULTILINE)


class Output:
    """Forwards the workers' output to the console and extracts error messages from it."""

    def __init__(self, folders: Folders, console: Console) -> None:
        self._folders, self._console = folders, console
        self._is_merged = bool(Terminal.find().merged)
        self._logs: dict[str, str] = defaultdict(str)
        self._last_words: dict[int, bytes] = defaultdict(bytes)
        self._errors: dict[str, bytes] = defaultdict(bytes)
        self._unfinished: dict[tuple[int, int], bytes] = defaultdict(bytes)

    def show(self, host: str, printed: Printed) -> None:
        """Filter a worker's output and print it to the console."""
        rank, descriptor, data = printed.rank, printed.descriptor, printed.text.encode("latin-1")
        # Under `tee`, drop the worker's copy of its error report, which the launcher also prints.
        data = self._unfinished[rank, descriptor] + data
        self._unfinished[rank, descriptor] = _COPY * (_COPY in data.rpartition(b"\n")[2])
        data = _COPIED_LINE.sub(b"", data)
        # Drop the rank from our messages, since the console adds it (except for worker 0).
        data = _NO_NAME.sub(b"", data).replace(b"arignote: worker %d: " % rank, b"arignote: ")
        if descriptor == 2:
            self._errors[host] = (self._errors[host] + data)[-_ERROR_BYTES:]
        local = data.replace(os.fsencode(self._folders.paths[host]), bytes(self._folders.root))
        if descriptor == 2 or (rank == 0 and self._is_merged):
            self._last_words[rank] = (self._last_words[rank] + local)[-_LAST_BYTES:]
        # Use local paths in stderr, so that tracebacks from different hosts can be deduplicated.
        self._console.printed(host, rank, descriptor, local if rank and descriptor == 2 else data)

    def log(self, host: str, text: str) -> None:
        """Record torchrun's log output, and show the messages that are relevant to the user."""
        self._logs[host] = (self._logs[host] + text)[-_LOG_CHARACTERS:]
        # After a crash in a thread, torchrun may go on waiting for minutes.
        whole_lines = self._logs[host].rpartition("\n")[0]
        self._console.show_crashes(host, crashes_in(whole_lines).values())
        for line in text.splitlines():
            if line.startswith("arignote: waiting"):
                self._console.say(
                    f"{host} is still waiting for torchrun to start on the other hosts"
                )

    def error_of_worker(self, rank: int) -> str:
        """Return the last error message that a worker printed, or an empty string."""
        return error_in(self._last_words[rank].decode(errors="replace"))

    def has_lost_peer(self, rank: int) -> bool:
        """Return whether a worker's recent output has a gloo or NCCL error about a lost peer."""
        return has_lost_peer(self._last_words[rank].decode(errors="replace"))

    def stderr_of(self, host: str) -> str:
        """Return the most recent stderr output of a host's workers."""
        return self._errors[host].decode(errors="replace")

    def error_of_torchrun(self, host: str) -> str:
        """Return the log line that best explains why torchrun exited on `host`."""
        return _error_in(self._logs[host])

    def as_here(self, host: str, text: str) -> str:
        """Replace a host's working directory in `text` with the local working directory."""
        return text.replace(self._folders.paths[host], str(self._folders.root))


def _error_in(log: str) -> str:
    # torchrun's failure report lists the first killed process last.
    if signals := re.findall(r"exitcode +: -(\d+)", log):
        return f"a worker's parent process was killed by signal {signals[-1]}"
    lines = [line.strip() for line in log.splitlines() if any(map(str.isalnum, line))]
    telling = [line for line in lines if "error: " in line.lower() or "Exception: " in line]
    return (telling or lines or [""])[-1].removeprefix("arignote: error: ")
