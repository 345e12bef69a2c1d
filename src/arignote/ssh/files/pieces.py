"""Transfer files in chunks during training, at a lower priority than the gradient traffic.

A few requests are in flight at a time. Their size shrinks when queuing delay builds up and grows
otherwise, like LEDBAT's congestion window (RFC 6817). Transfers therefore fill an idle network, but
use little bandwidth while other connections keep it busy.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

from arignote.ssh.disk.changes import Problem, ProblemKind
from arignote.ssh.disk.staging import Piece
from arignote.ssh.protocol.disk import Read
from arignote.ssh.rpc.interfaces import text_of

_REQUESTS = 4
_LEAST_BYTES, _FIRST_BYTES, _MOST_BYTES = 1 << 12, 1 << 16, 1 << 21
_MOST_PIECES = 256
_QUEUE_SECONDS = 0.02
"""The tolerated queuing delay, relative to the fastest request. Above it, requests get smaller."""
_URGENT_SECONDS = 0.2
"""The tolerated queuing delay while a worker is waiting for files."""


class Carrier:
    """Copies files between hosts in adaptively sized chunks, using `read` and `stage` callbacks.

    Args:
        count: called with the number of bytes in each request.
        is_urgent: returns whether anything is waiting for files.
    """

    def __init__(
        self,
        read: Callable[[Sequence[Piece]], Read],
        stage: Callable[[Sequence[Piece], bytes], None],
        count: Callable[[int], None],
        is_urgent: Callable[[], bool] = lambda: True,
    ) -> None:
        self._read, self._stage, self._count, self._is_urgent = read, stage, count, is_urgent
        self._size, self._fastest = _FIRST_BYTES, math.inf
        self._lock = threading.Lock()
        self.under_way: list[int] = []
        """The size in bytes of each `carry` call in progress."""

    def carry(
        self, parts: Iterable[Piece], is_wanted: Callable[[str], bool] = lambda _: True
    ) -> dict[str, Problem]:
        """Transfer one byte range per file, and return the errors of the files that failed."""
        waiting, problems = deque(parts), dict[str, Problem]()

        def work() -> None:
            while pieces := self._cut(waiting, problems):
                problems.update({p.key: ProblemKind.STALE for p in pieces if not is_wanted(p.key)})
                try:
                    problems.update(self._request(pieces))
                except OSError as error:
                    problems.update({piece.key: text_of(error) for piece in pieces})

        self.under_way.append(size := sum(part.size for part in waiting))
        if len(waiting) <= _MOST_PIECES and size <= self._size:
            work()
        else:
            with ThreadPoolExecutor(_REQUESTS) as pool:
                for task in [pool.submit(work) for _ in range(_REQUESTS)]:
                    task.result()
        self.under_way.remove(size)
        return problems

    def _cut(self, waiting: deque[Piece], problems: dict[str, Problem]) -> list[Piece]:
        pieces: list[Piece] = []
        with self._lock:
            room = self._size
            while waiting and room > 0 and len(pieces) < _MOST_PIECES:
                if (part := waiting.popleft()).key in problems:
                    continue
                if part.size > room:
                    rest = part._replace(offset=part.offset + room, size=part.size - room)
                    waiting.appendleft(rest)
                pieces.append(part._replace(size=min(room, part.size)))
                room -= part.size
        return pieces

    def _request(self, pieces: list[Piece]) -> dict[str, Problem]:
        begun = time.monotonic()
        problems, data = self._read(pieces)
        self._stage([piece for piece in pieces if piece.key not in problems], data)
        seconds = time.monotonic() - begun
        self._count(len(data))
        self._fastest = min(self._fastest, seconds)
        if seconds > self._fastest + (_URGENT_SECONDS if self._is_urgent() else _QUEUE_SECONDS):
            self._size = max(_LEAST_BYTES, int(0.9 * self._size))
        elif 2 * len(data) >= self._size:
            self._size = min(_MOST_BYTES, int(1.15 * self._size))
        return problems
