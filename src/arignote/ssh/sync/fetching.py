"""Fetch the contents of other hosts' files, through the launcher.

A file travels in pieces, each with the file's present size and time. If these are the same in all
pieces, the file is whole. Otherwise it was rewritten meanwhile, and we begin again.
"""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from arignote.base.errors import shorten
from arignote.ssh.disk.listing import is_log
from arignote.ssh.rpc import Calls, text_of
from arignote.ssh.sync import serving
from arignote.ssh.sync.changes import Change, writer_of
from arignote.ssh.sync.endpoint import Folder
from arignote.ssh.sync.serving import BUSY, GONE

_PIECE_BYTES = 1 << 19
_MOST_PIECES = 256
"""A request has at most so many pieces of small files, and at most `_PIECE_BYTES`."""
_REQUESTS = 6
"""So many are under way at once, which fills a link of 1 Gbit/s with a round trip of 25 ms."""
_OPEN_SECONDS = 5.0
"""A file that was open at the barrier may stay so. After this time, we take it as it is."""
_REWRITE_SECONDS = 300.0
"""We wait so long for a file that has been opened for writing after the barrier."""
_RETRY_SECONDS = 0.1
_ANNOUNCED_BYTES = 50_000_000


@dataclass
class _File:
    """A file on its way to `place`."""

    version: Change
    place: Path
    properties: list[int]
    """Its size, time and mode."""
    may_be_open: bool
    problem: str = ""
    newer: list[int] | None = None


class Fetcher:
    """Any thread may call these methods, without the folder's lock."""

    def __init__(self, folder: Folder, calls: Calls) -> None:
        self._folder, self._calls = folder, calls
        self._lock = threading.Lock()
        """It keeps the workers of a host from fetching the same file twice."""

    def fetch(self, tokens: Collection[str], how: str) -> dict[str, str]:
        """Replace the placeholders of these tokens by files; return why some paths still have one.

        Args:
            how: "looks" does not wait for a file that is being written, and "appends" takes as
                much of it as there was at the barrier. "reads" waits for its writer.
        """
        begun, has_said = time.monotonic(), False
        while self._awaited(tokens):
            waited = time.monotonic() - begun
            if waited > 2 * _OPEN_SECONDS and not has_said:
                has_said = True
                names = shorten([one.path for one in self._awaited(tokens)])
                self._calls.call("say", line=f"waits for another host to close {names}")
            with self._lock:
                versions = self._awaited(tokens)
                as_they_are = {
                    one.token
                    for one in versions
                    if how == "appends"
                    or (
                        how == "reads"
                        and (is_log(one.path) or (one.is_open and waited > _OPEN_SECONDS))
                    )
                }
                files, problems = self.download(versions, as_they_are, announces=not waited > 1)
                with self._folder.lock:
                    self._folder.deliver(files)
            for place in files.values():
                place.unlink(missing_ok=True)
            if BUSY not in problems.values() or how == "looks" or waited > _REWRITE_SECONDS:
                return {one.path: problems[one.token] for one in versions if one.token in problems}
            time.sleep(_RETRY_SECONDS)
        return {}

    def download(
        self, versions: Sequence[Change], as_they_are: Collection[str], *, announces: bool
    ) -> tuple[dict[str, Path], dict[str, str]]:
        """Return the files that have arrived whole, and the problems of the others, by token."""
        files = [
            _File(one, self._folder.placeholders.new_file(), _properties(one), token in as_they_are)
            for token, one in {one.token: one for one in versions}.items()
        ]
        if announces and (size := sum(one.properties[0] for one in files)) >= _ANNOUNCED_BYTES:
            names = shorten([one.version.path for one in files])
            self._calls.call("say", line=f"fetches {names} ({size / 1e6:,.0f} MB)")
        self._transfer(files)
        if rewritten := [one for one in files if one.newer]:
            for one in rewritten:
                one.properties, one.problem, one.newer = one.newer or [], "", None
            self._transfer(rewritten)
        for one in files:
            if one.problem:
                one.place.unlink(missing_ok=True)
            else:
                _, time_ns, mode = one.properties
                one.place.chmod(mode & 0o777)
                os.utime(one.place, ns=(time_ns, time_ns))
        problems = {one.version.token: one.problem for one in files if one.problem}
        return {one.version.token: one.place for one in files if not one.problem}, problems

    def digests(self, versions: Iterable[Change]) -> dict[str, str]:
        """Return the hashes of these versions' contents by token, if their hosts have them."""
        tokens: dict[int | None, list[str]] = defaultdict(list)
        for one in versions:
            with self._folder.lock:
                is_here = (
                    one == self._folder.shown(one.path) and one.path not in self._folder.awaited
                )
            tokens[None if is_here else writer_of(one)].append(one.token)
        found = serving.digests(self._folder, tokens.pop(None, []), is_for_user=True)
        for host, some in tokens.items():
            with suppress(OSError):
                found |= self._calls.call("digests", host=host, tokens=some).value
        return found

    def _awaited(self, tokens: Collection[str]) -> list[Change]:
        with self._folder.lock:
            return self._folder.awaiting(tokens)

    def _transfer(self, files: Sequence[_File]) -> None:
        for one in files:
            one.place.write_bytes(b"")
        with ThreadPoolExecutor(_REQUESTS) as pool:
            for request in [pool.submit(self._request, *one) for one in _requests(files)]:
                request.result()

    def _request(self, hosts: list[int], pieces: list[tuple[_File, int, int]]) -> None:
        if not (pieces := [piece for piece in pieces if not piece[0].problem]):
            return
        asked = [[one.version.token, at, size, one.may_be_open] for one, at, size in pieces]
        try:
            states, data = self._calls.call("read", hosts=hosts, pieces=asked)
            rest = memoryview(data)
            for (one, offset, size), state in zip(pieces, states, strict=True):
                length = 0 if state in (GONE, BUSY) else state[3]
                _store(one, offset, size, state, rest[:length])
                rest = rest[length:]
        except OSError as error:
            for one, _, _ in pieces:
                one.problem, one.newer = text_of(error), None


def _properties(version: Change) -> list[int]:
    assert version.entry is not None
    return [version.entry.size, version.entry.mtime_ns, version.entry.mode]


def _store(file: _File, offset: int, size: int, state: Any, data: memoryview) -> None:
    if state in (GONE, BUSY):
        file.problem = state
    elif len(data) == size and (file.may_be_open or state[:3] == file.properties):
        handle = os.open(file.place, os.O_WRONLY)
        try:
            while data:
                written = os.pwrite(handle, data, offset)
                data, offset = data[written:], offset + written
        finally:
            os.close(handle)
    else:
        file.problem, file.newer = BUSY, state[:3]


def _requests(files: Sequence[_File]) -> Iterator[tuple[list[int], list[tuple[_File, int, int]]]]:
    """Yield the hosts that should have some pieces, and those pieces with offsets and sizes."""

    def hosts_of(file: _File) -> list[int]:
        return [writer_of(file.version), file.version.host]

    pieces: list[tuple[_File, int, int]] = []
    total = 0
    for file in sorted(files, key=hosts_of):
        for offset in range(0, max(file.properties[0], 1), _PIECE_BYTES):
            size = min(_PIECE_BYTES, file.properties[0] - offset)
            is_full = total + size > _PIECE_BYTES or len(pieces) == _MOST_PIECES
            if pieces and (is_full or hosts_of(pieces[0][0]) != hosts_of(file)):
                yield hosts_of(pieces[0][0]), pieces
                pieces, total = [], 0
            pieces.append((file, offset, size))
            total += size
    if pieces:
        yield hosts_of(pieces[0][0]), pieces
