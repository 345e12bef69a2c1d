"""One terminal for all workers. Worker 0's output is unchanged; other lines name their worker.

A line that several workers print appears once. So the other workers' lines wait for worker 0.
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
from arignote.ssh.log_dedup import Repeats, continues

_HOLD_SECONDS = 3.0
"""Other workers' lines wait so long, since they may turn out to repeat or to follow a failure."""
_ABOUT_THE_RUN = f"arignote: {ALONE}".encode()
_LINE_SECONDS = 0.3
"""If a line of worker 0 stays unfinished for longer, it is a progress bar or a question."""
_PROGRESS_SECONDS = {True: 0.2, False: 10.0}
"""The time between two reports of a transfer's progress, on a terminal (True) and in a file."""
_ESTIMATE_SECONDS = 3.0
_AFTER_BAR = re.compile(rb"([\r\b\x1b][^\r\n]*?)(arignote: )")
_STACK = re.compile(
    rb"(\[rank0\]: ?)?\[E\d+ [\d:.]+ \w+\.cpp:|terminate called after throwing"
    rb"|\[rank0\]: Traceback|(\[rank0\]: ?)?\[W\d+ [^\n]*\nException raised from "
)
"""So torch begins a stack. It prints one on each worker if any other worker has failed."""
_MOST_BYTES = 1 << 16
_ERASE = b"\r\x1b[K"


@dataclass(frozen=True)
class Terminal:
    """Which of the launcher's standard streams are terminals, and how large the window is."""

    descriptors: list[int]
    """The descriptors that are terminals."""
    merged: list[int]
    """This list is `[2]` if stderr leads to the same file as stdout, and otherwise empty."""
    size: list[int]
    """The window's columns and lines."""

    @classmethod
    def find(cls) -> Terminal:
        """Examine the standard streams as they are now."""
        descriptors = [number for number in range(3) if os.isatty(number)]
        size, merged = [0, 0], []
        with suppress(OSError, IndexError):
            size = list(os.get_terminal_size(descriptors[-1]))
        with suppress(OSError):
            merged = [2] if os.path.samestat(os.fstat(1), os.fstat(2)) else []
        return cls(descriptors, merged, size)


@dataclass
class _Source:
    """The output that we hold back from one stream of a worker other than worker 0."""

    rest: bytes = b""
    lines: list[bytes] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    """When each line has come."""

    def take(self, until: float = math.inf) -> list[bytes]:
        """Remove and return the lines that have come until then, and the rest of their passage."""
        count = bisect_right(self.times, until)
        while 0 < count < len(self.lines) and continues(*self.lines[count - 1 : count + 1]):
            count += 1
        taken = self.lines[:count]
        del self.lines[:count], self.times[:count]
        return taken


class Console:
    """The launcher's stdout and stderr. Only the main thread calls these methods."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._terminal = Terminal.find()
        self._open: dict[int, bytes] = defaultdict(bytes)
        """The unfinished line on each of our streams."""
        self._open_since = 0.0
        self._sources: dict[tuple[str, int, int], _Source] = defaultdict(_Source)
        self._stack: list[tuple[str, int, bytes]] = []
        """What worker 0 has printed since the start of a stack, with its host and stream."""
        self._stack_since = 0.0
        self._repeats = Repeats()
        self._remarks: list[str] = []
        self._transfers: dict[str, list[str]] = defaultdict(list)
        self._transferred_bytes = 0
        self._crashes: set[str] = set()
        self._show_progress: Callable[[], None] = lambda: None
        self.holds_errors = False
        self.holds_stack = False
        """Whether a worker has failed, although it may still run."""

    def say(self, line: str) -> None:
        """Print a line that begins with `arignote:`."""
        self._insert(2, [f"arignote: {line}".encode(errors="replace")])

    def show_crashes(self, host: str, tracebacks: Iterable[str]) -> None:
        """Print the tracebacks of our own processes on a host, unless they have been printed."""
        for text in tracebacks:
            if text not in self._crashes:
                self._crashes.add(text)
                self.say(f"an Arignote process on {host} crashed:\n{text}")

    def remark(self, line: str) -> None:
        """Keep a line for `flush_remarks`, so that a run that cannot start shows only its error."""
        self._remarks.append(line)

    def flush_remarks(self) -> None:
        """Print the lines that `remark` has kept."""
        while self._remarks:
            self.say(self._remarks.pop(0))

    def printed(self, host: str, rank: int, descriptor: int, data: bytes) -> None:
        """Show what a worker has printed."""
        if rank == 0:
            self._printed_by_first(host, descriptor, data)
            return
        source = self._sources[host, rank, descriptor]
        *lines, rest = (source.rest + data).split(b"\n")
        # Of a progress bar, only the last state is worth a line.
        source.rest = rest[max(0, rest.rfind(b"\r", 0, -1)) :]
        source.lines += map(_last_state, lines)
        source.times += [self._clock()] * len(lines)

    def _printed_by_first(self, host: str, descriptor: int, data: bytes) -> None:
        """Hold a stack back like another worker's lines, since it may only follow a failure."""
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
        """Show the held lines that have waited long enough, and a transfer's progress."""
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
        """Show the output that is left after the workers have ended.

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
        """Keep a finished transfer for `summarize`; `way` is like "to b"."""
        self._transfers[way].append(what)
        self._transferred_bytes += size

    def summarize(self, verb: str) -> None:
        """Print one line for the transfers since the last one."""
        if self._transfers:
            parts = "; ".join(
                f"{', '.join(dict.fromkeys(things))} {way}"
                for way, things in self._transfers.items()
            )
            self.say(f"{verb} {parts} ({size_text(self._transferred_bytes)})")
        self._transfers.clear()
        self._transferred_bytes = 0

    @contextmanager
    def progress(self, title: str, size: int) -> Iterator[Callable[[int], None]]:
        """Show a transfer while it lasts; any thread may call the result with further bytes."""
        self.flush_remarks()
        counts: list[int] = []
        done, is_terminal = 0, 2 in self._terminal.descriptors
        begun_at = shown_at = self._clock()
        has_title_line = False

        def show() -> None:
            nonlocal done, shown_at, has_title_line
            while counts:
                done += counts.pop()
            # A file keeps each line, so it gets them ever more rarely.
            pause = max(_PROGRESS_SECONDS[is_terminal], 0 if is_terminal else shown_at - begun_at)
            if self._clock() - shown_at < pause:
                return
            shown_at = self._clock()
            text = f": {size_text(min(done, size))} of {size_text(size)}"
            # The first bytes are only lists of files, and say nothing of the rate.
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
        """Show worker 0's output at once."""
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
        # If worker 0 is late, another worker's line has been shown in its place. But a stdout
        # that goes to a file of its own may be the script's result.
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
        """Print whole lines above worker 0's unfinished one."""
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
            # What goes to a file of its own stays as the script has written it.
            if unfinished and (descriptor == 2 or self._terminal.merged):
                _write(descriptor, b"\n")
        self._open.clear()


def duration(seconds: float) -> str:
    """Return an expected time for a message."""
    return f"{max(1.0, seconds):.0f} s" if seconds < 100 else f"{seconds / 60:,.0f} min"


def size_text(size: int) -> str:
    """Return a number of bytes for a message."""
    if size < 1e3:
        return f"{size} B"
    return f"{size / 1e6:,.1f} MB" if size >= 1e5 else f"{size / 1e3:.1f} kB"


def with_tilde(path: Path) -> str:
    """Return a path of the user's host for a message."""
    is_at_home = Path.home() in path.parents and Path.home() != Path(os.sep)
    return f"~/{path.relative_to(Path.home())}" if is_at_home else str(path)


def _without_effects(held: bytes) -> bytes:
    """Return what worker 0 has printed since a stack, without what follows from a lost worker."""
    starts = [found.start() for found in _STACK.finditer(held)]
    kept = b""
    for start, end in pairwise([*starts, len(held)]):
        # Only a traceback marks its lines, so only there can we tell what the script has added.
        if (part := held[start:end]).startswith(b"[rank0]: Traceback"):
            is_effect = has_lost_peer(part.decode(errors="replace"))
            kept += re.sub(rb"(?m)^\[rank0\]:.*\n?", b"", part) if is_effect else part
    return kept


def _last_state(line: bytes) -> bytes:
    return line.rstrip(b"\r").rpartition(b"\r")[2]


def _write(descriptor: int, data: bytes) -> None:
    stream = sys.stdout if descriptor == 1 else sys.stderr
    # If the terminal is gone, the run's files must still come back.
    with suppress(OSError):
        stream.flush()
        stream.buffer.write(data)
        stream.buffer.flush()
