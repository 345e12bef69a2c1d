"""Merge the output of all workers into the launcher's terminal.

Worker 0's output is passed through, and other workers' lines are prefixed with their rank and host.
Those lines are delayed briefly, so that a line that several workers print appears only once.
"""

from __future__ import annotations

import math
import os
import re
import sys
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from arignote.base.failure import has_lost_peer
from arignote.base.wording import ALONE
from arignote.launch_common.variables import without_secrets
from arignote.ssh.log_dedup import Repeats, continues

_HOLD_SECONDS = 3.0
"""How long to delay other workers' lines, which may be duplicates or side effects of a failure."""
_ABOUT_THE_RUN = f"arignote: {ALONE}".encode()
_LINE_SECONDS = 0.3
"""If worker 0 leaves a line unfinished for longer than this, it is a progress bar or a prompt."""
_PROGRESS_SECONDS = {True: 0.2, False: 10.0}
"""The interval between progress updates, on a terminal (True) and in a file (False)."""
_ESTIMATE_SECONDS = 3.0
_AFTER_BAR = re.compile(rb"([\r\b\x1b][^\r\n]*?)(arignote: )")
_STACK = re.compile(
    rb"(\[rank0\]: ?)?\[E\d+ [\d:.]+ \w+\.cpp:|terminate called after throwing"
    rb"|\[rank0\]: Traceback|(\[rank0\]: ?)?\[W\d+ [^\n]*\nException raised from "
)
"""Matches the start of a torch stack trace, which every worker prints when another one fails."""
_MOST_BYTES = 1 << 16
_ERASE = b"\r\x1b[K"


@dataclass(frozen=True)
class Terminal:
    """Which of the launcher's standard streams are terminals, and how large the window is."""

    descriptors: list[int]
    """The file descriptors that are terminals."""
    merged: list[int]
    """`[2]` if stderr goes to the same file as stdout, otherwise empty."""
    size: list[int]
    """The size of the window as `[columns, lines]`."""

    @classmethod
    def find(cls) -> Terminal:
        """Inspect the current state of this process's standard streams."""
        descriptors = [number for number in range(3) if os.isatty(number)]
        size, merged = [0, 0], []
        with suppress(OSError, IndexError):
            size = list(os.get_terminal_size(descriptors[-1]))
        with suppress(OSError):
            merged = [2] if os.path.samestat(os.fstat(1), os.fstat(2)) else []
        return cls(descriptors, merged, size)


@dataclass
class _Source:
    """Buffered output from the stdout or stderr of a worker other than worker 0."""

    rest: bytes = b""
    lines: list[bytes] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    """The arrival time of each line."""

    def take(self, until: float = math.inf) -> list[bytes]:
        """Pop the lines that arrived by time `until`, without splitting a multiline message."""
        count = bisect_right(self.times, until)
        while 0 < count < len(self.lines) and continues(*self.lines[count - 1 : count + 1]):
            count += 1
        taken = self.lines[:count]
        del self.lines[:count], self.times[:count]
        return taken


class Console:
    """Prints worker output, status messages and progress. Use it only from the main thread."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._terminal = Terminal.find()
        self._open: dict[int, bytes] = defaultdict(bytes)
        """The unfinished last line on stdout and on stderr, by file descriptor."""
        self._open_since = 0.0
        self._sources: dict[tuple[str, int, int], _Source] = defaultdict(_Source)
        self._stack: list[tuple[str, int, bytes]] = []
        """Worker 0's output since the start of a stack trace, with its host and stream."""
        self._stack_since = 0.0
        self._repeats = Repeats()
        self._remarks: list[str] = []
        self._transfers: dict[str, list[str]] = defaultdict(list)
        self._transferred_bytes = 0
        self._crashes: set[str] = set()
        self._show_progress: Callable[[], None] = lambda: None
        self.holds_errors = False
        """Whether to hold back the workers' error output until `finish`."""
        self.holds_stack = False
        """Whether to hold back worker 0's stack traces, because a worker has reported an error."""

    def say(self, line: str) -> None:
        """Print a message to stderr with the `arignote:` prefix, hiding any secrets in it."""
        self._insert(2, [f"arignote: {without_secrets(line)}".encode(errors="replace")])

    def show_crashes(self, host: str, tracebacks: Iterable[str]) -> None:
        """Print the tracebacks of Arignote's processes on a host, skipping any already shown."""
        for text in tracebacks:
            if text not in self._crashes:
                self._crashes.add(text)
                self.say(f"an Arignote process on {host} crashed:\n{text}")

    def remark(self, line: str) -> None:
        """Defer a message until `flush_remarks`, so that a failed startup shows only its error."""
        self._remarks.append(line)

    def flush_remarks(self) -> None:
        """Print the messages that `remark` has deferred."""
        while self._remarks:
            self.say(self._remarks.pop(0))

    def printed(self, host: str, rank: int, descriptor: int, data: bytes) -> None:
        """Show output from worker 0, or buffer it for deduplication if it is from another rank."""
        if rank == 0:
            self._printed_by_first(host, descriptor, data)
            return
        source = self._sources[host, rank, descriptor]
        *lines, rest = (source.rest + data).split(b"\n")
        # Keep only the latest state of a progress bar.
        source.rest = rest[max(0, rest.rfind(b"\r", 0, -1)) :]
        source.lines += map(_last_state, lines)
        source.times += [self._clock()] * len(lines)

    def _printed_by_first(self, host: str, descriptor: int, data: bytes) -> None:
        """Show worker 0's output, but delay stack traces, which another worker may have caused."""
        if descriptor == 1 and not self._terminal.merged:
            self._pass_through(descriptor, data)
            return
        if not self._stack:
            found = _STACK.search(data)
            start = found.start() if found else len(data)
            self._pass_through(descriptor, data[:start])
            data, self._stack_since = data[start:], self._clock()
        if data:
            self._stack.append((host, descriptor, data))

    def _release_stack(self) -> None:
        for _, descriptor, data in self._stack:
            self._pass_through(descriptor, data)
        self._stack.clear()

    def refresh(self) -> None:
        """Print buffered output whose delay has expired, and update the transfer progress."""
        now = self._clock()
        self._show_progress()
        if not (self.holds_errors or self.holds_stack) and now - self._stack_since > _HOLD_SECONDS:
            self._release_stack()
        if any(self._open.values()) and now - self._open_since < _LINE_SECONDS:
            return
        for key, source in self._sources.items():
            if key[2] == 1 or not self.holds_errors:
                self._release(key, source.take(now - _HOLD_SECONDS))

    def finish(self, shows_errors_of: Callable[[str, int], bool]) -> None:
        """Flush the remaining output after the workers have exited.

        Args:
            shows_errors_of: whether to show the stderr of the worker with this host and rank.
        """
        if self._stack and not shows_errors_of(self._stack[0][0], 0):
            host, descriptor, _ = self._stack[0]
            held = b"".join(data for _, _, data in self._stack)
            self._stack = [(host, descriptor, _without_effects(held))]
        self._release_stack()
        self._end_lines()
        for key, source in self._sources.items():
            if key[2] == 1 or shows_errors_of(*key[:2]):
                self._release(key, [*source.take(), *filter(None, [_last_state(source.rest)])])
        self._sources.clear()
        self._repeats = Repeats()
        self.holds_errors = self.holds_stack = False

    def note_transfer(self, what: str, way: str, size: int) -> None:
        """Record a finished transfer for `summarize`. `way` is a direction, such as "to b"."""
        self._transfers[way].append(what)
        self._transferred_bytes += size

    def summarize(self, verb: str) -> None:
        """Print a one-line summary of the transfers since the previous summary."""
        if self._transfers:
            parts = []
            for way, things in self._transfers.items():
                # After "1 file from the working directory", a comma would seem to name that file.
                first, *rest = dict.fromkeys(things)
                parts.append(f"{first} plus {', '.join(rest)} {way}" if rest else f"{first} {way}")
            self.say(f"{verb} {'; '.join(parts)} ({size_text(self._transferred_bytes)})")
        self._transfers.clear()
        self._transferred_bytes = 0

    @contextmanager
    def progress(self, title: str, size: int) -> Iterator[Callable[[int], None]]:
        """Show a transfer's progress, yielding a thread-safe callback that adds bytes to it."""
        self.flush_remarks()
        counts: list[int] = []
        done, is_terminal = 0, 2 in self._terminal.descriptors
        begun_at = shown_at = self._clock()
        has_title_line = False

        def show() -> None:
            nonlocal done, shown_at, has_title_line
            while counts:
                done += counts.pop()
            # A log file keeps every update, so double the interval each time.
            pause = max(_PROGRESS_SECONDS[is_terminal], 0 if is_terminal else shown_at - begun_at)
            if self._clock() - shown_at < pause:
                return
            shown_at = self._clock()
            text = f": {size_text(min(done, size))} of {size_text(size)}"
            # The first bytes are only file lists, which say nothing about the transfer rate.
            if shown_at - begun_at >= _ESTIMATE_SECONDS and min(size / 100, 1e6) < done < size:
                text += f", about {duration((shown_at - begun_at) * (size / done - 1))} left"
            if is_terminal:
                line = f"arignote: {title}{text}"
                # A line that wraps cannot be erased, so a long title gets a line of its own.
                if not has_title_line and len(line) >= (self._terminal.size[0] or 80):
                    has_title_line = True
                    _write(2, _ERASE + f"arignote: {title}\n".encode(errors="replace"))
                line = f"arignote{text}" if has_title_line else line
                _write(2, _ERASE + line.encode(errors="replace"))
            else:
                self.say(title + text)

        self._show_progress = show
        try:
            yield counts.append
        finally:
            self._show_progress = lambda: None
            _write(2, _ERASE if is_terminal else b"")

    def _pass_through(self, descriptor: int, data: bytes) -> None:
        """Write worker 0's output without delay."""
        begun = self._open[descriptor]
        if b"arignote: " in data and (descriptor == 2 or self._terminal.merged):
            # A worker cannot know that the script has left a progress bar unfinished.
            data = _AFTER_BAR.sub(rb"\1\n\2", data)
            data = b"\n" + data if begun and data.startswith(b"arignote: ") else data
        *lines, rest = (begun + data).split(b"\n")
        if lines or not begun:
            self._open_since = self._clock()
        self._open[descriptor] = rest[-_MOST_BYTES:]
        news = [self._repeats.is_new(0, _last_state(line)) for line in lines]
        # If worker 0 is late, the same line from another worker has already been shown. Never
        # drop lines from a separately redirected stdout, which may be the script's result.
        is_read = descriptor == 2 or self._terminal.merged or 1 in self._terminal.descriptors
        if is_read and lines and not (begun or any(news) or self.holds_errors):
            data = rest
        _write(descriptor, data)

    def _release(self, key: tuple[str, int, int], lines: list[bytes]) -> None:
        host, rank, descriptor = key
        name = f"[worker {rank} on {host}] ".encode()
        own = self._repeats.own_lines(rank, lines)
        self._insert(
            descriptor, [line if line.startswith(_ABOUT_THE_RUN) else name + line for line in own]
        )

    def _insert(self, descriptor: int, lines: list[bytes]) -> None:
        """Print complete lines without corrupting worker 0's unfinished line or progress bar."""
        if not lines:
            return
        descriptor = 1 if descriptor in self._terminal.merged else descriptor
        text, unfinished = b"".join(line + b"\n" for line in lines), self._open[descriptor]
        if unfinished and descriptor in self._terminal.descriptors:
            text = _ERASE + text + _last_state(unfinished)
        elif unfinished:
            text, self._open[descriptor] = b"\n" + text, b""
        _write(descriptor, text)

    def _end_lines(self) -> None:
        for descriptor, unfinished in self._open.items():
            # Leave a separately redirected stdout exactly as the script wrote it.
            if unfinished and (descriptor == 2 or self._terminal.merged):
                _write(descriptor, b"\n")
        self._open.clear()


def duration(seconds: float) -> str:
    """Format an estimated duration in seconds or minutes."""
    return f"{max(1.0, seconds):.0f} s" if seconds < 100 else f"{seconds / 60:,.0f} min"


def size_text(size: int) -> str:
    """Format a byte count in B, kB or MB."""
    if size < 1e3:
        return f"{size} B"
    return f"{size / 1e6:,.1f} MB" if size >= 1e5 else f"{size / 1e3:.1f} kB"


def with_tilde(path: Path) -> str:
    """Format a local path, abbreviating the home directory as `~`."""
    is_at_home = Path.home() in path.parents and Path.home() != Path(os.sep)
    return f"~/{path.relative_to(Path.home())}" if is_at_home else str(path)


def _without_effects(held: bytes) -> bytes:
    """Strip native stack traces and lost-peer tracebacks from worker 0's buffered output."""
    starts = [found.start() for found in _STACK.finditer(held)]
    kept = b""
    for start, end in pairwise([*starts, len(held)]):
        # Only Python tracebacks prefix their lines, which sets them apart from script output.
        if (part := held[start:end]).startswith(b"[rank0]: Traceback"):
            is_effect = has_lost_peer(part.decode(errors="replace"))
            kept += re.sub(rb"(?m)^\[rank0\]:.*\n?", b"", part) if is_effect else part
    return kept


def _last_state(line: bytes) -> bytes:
    return line.rstrip(b"\r").rpartition(b"\r")[2]


def _write(descriptor: int, data: bytes) -> None:
    stream = sys.stdout if descriptor == 1 else sys.stderr
    # Ignore a closed terminal, because the run's files must still be copied back.
    with suppress(OSError):
        stream.flush()
        stream.buffer.write(data)
        stream.buffer.flush()
