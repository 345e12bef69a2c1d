"""Read the data of file versions on one host, so that they can be sent to other hosts."""

from __future__ import annotations

import errno
import math
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from arignote.ssh.disk.changes import HOME, START, Change, Problem, ProblemKind
from arignote.ssh.disk.listing import Type, has_only_folders_above
from arignote.ssh.disk.privacy import why_kept_local
from arignote.ssh.disk.staging import CHUNK_BYTES, Piece, Staging, digest_of, hard_link_or_copy
from arignote.ssh.disk.writers import READ_FLAGS
from arignote.ssh.protocol.disk import Offer, Read
from arignote.ssh.rpc.interfaces import text_of
from arignote.ssh.sync.endpoint import Endpoint

_SHARE_OF_ROOM = 0.9
"""The fraction of free disk space that transfers may use. The rest is left for the workers."""


class _StaleError(OSError):
    def __init__(self) -> None:
        super().__init__(errno.ESTALE, str(ProblemKind.STALE))


class Contents:
    """Provides thread-safe reads of file data. A read never mixes two versions of a file.

    Attributes:
        displaced: the backup location and version of each replaced file, by content id.
    """

    def __init__(self, endpoint: Endpoint, staging: Staging) -> None:
        self._endpoint, self.staging = endpoint, staging
        self.displaced: dict[str, tuple[Path, Change]] = {}
        self._preserved: dict[str, tuple[int, Change]] = {}
        self._pinned: list[tuple[int, Change]] = []

    def find(self, content_id: str) -> tuple[Path, Change] | None:
        """Return the path and version for a content id, or None. The caller must hold the lock."""
        endpoint = self._endpoint
        path = endpoint.holding.get(content_id) or content_id.removeprefix(START)
        version, entry = endpoint.version_at(path), endpoint.scanner.get(path)
        is_here = version.content_id == content_id and has_only_folders_above(endpoint.root, path)
        is_intact = version.is_snapshot or path not in endpoint.unfinished
        if not (is_here and is_intact and entry and entry.type == Type.FILE):
            displaced = self.displaced.get(content_id)
            return (
                displaced
                if displaced and displaced[1].is_file and not self._is_withheld(displaced[1])
                else None
            )
        version = version._replace(entry=entry)
        return None if self._is_withheld(version) else (endpoint.root / path, version)

    def read(self, pieces: Sequence[Piece]) -> Read:
        """Read the requested byte ranges, and return their data and any errors by content id."""
        with self._endpoint.lock:
            self._endpoint.refresh()
        problems, parts = dict[str, Problem](), []
        for content_id, offset, size, _ in pieces:
            try:
                data = self._read(content_id, offset, size)
            except OSError as error:
                problems[content_id] = (
                    ProblemKind.STALE if isinstance(error, _StaleError) else text_of(error)
                )
                continue
            if len(data) == size:
                parts.append(data)
            else:
                problems[content_id] = ProblemKind.STALE
        return Read(problems, b"".join(parts))

    def digest(self, content_id: str, size: int) -> str:
        """Return a hash of a file version's first `size` bytes, or "" if it is unavailable."""
        with suppress(OSError), self._opened(content_id) as (handle, _):
            return digest_of(handle, size)
        return ""

    def offer(self, versions: Sequence[Change]) -> list[Offer]:
        """Return, for each offered file version, how much of it this host already has."""
        endpoint, answers = self._endpoint, []
        with endpoint.lock:
            endpoint.refresh()
            rivals = {version.path: key for key, (_, version) in self.displaced.items()}
            room = _SHARE_OF_ROOM * (
                shutil.disk_usage(endpoint.root).free if endpoint.disk != HOME else math.inf
            )
            for version in versions:
                path, key = version.path, version.content_id
                old = self.find(endpoint.version_at(path).content_id) or self.find(
                    rivals.get(path, "")
                )
                if self.staging.has(key) or self.find(key):
                    answers.append(Offer(has_all=True))
                elif endpoint.is_open(path):
                    endpoint.blocked.add(path)
                    answers.append(Offer(is_open=True))
                else:
                    offer = (
                        Offer(old_id=old[1].content_id, old_size=old[1].size) if old else Offer()
                    )
                    answers.append(offer._replace(has_room=version.size <= room))
                    room -= version.size if version.size <= room else 0
        return answers

    def reuse(self, old: str, new: str, total: int) -> bool:
        """Use the file version `old` as the start of `new`. Return False if `old` has changed."""
        with suppress(OSError), self._opened(old) as (handle, version):
            with self._endpoint.lock:
                found = self.find(old)
            if found and version.size == total:
                hard_link_or_copy(found[0], path := self.staging.new_path())
                self.staging.add(new, path)
                return True
            for offset in range(0, version.size, CHUNK_BYTES):
                data = os.pread(handle, min(CHUNK_BYTES, version.size - offset), offset)
                self.staging.write([Piece(new, offset, len(data), total)], data)
            return True
        self.staging.discard([new])
        return False

    @contextmanager
    def pinned(self, content_id: str) -> Iterator[None]:
        """Keep a file version readable within this context, even if the file is deleted."""
        pins = []
        with self._endpoint.lock, suppress(OSError), self._opened(content_id) as (handle, version):
            pins.append((os.dup(handle), version))
            self._pinned += pins
        try:
            yield
        finally:
            with self._endpoint.lock:
                for pin in pins:
                    self._pinned.remove(pin)
                    os.close(pin[0])

    def preserve(self, content_id: str, *, copies: bool) -> None:
        """Keep a file's old version readable while a worker replaces it, until `release`.

        Args:
            copies: whether to make a copy, because the worker overwrites the file in place.
        """
        # If there is no space for the copy, the newer version is sent instead.
        with suppress(OSError), ExitStack() as stack:
            handle, version = stack.enter_context(self._opened(content_id))
            source = Path(f"/proc/self/fd/{handle}")
            if copies:
                copy = self.staging.new_path()
                stack.callback(copy.unlink, missing_ok=True)
                source = Path(shutil.copy2(source, copy))
            with self._endpoint.lock:
                self.release(version.path)
                self._preserved[version.path] = os.open(source, os.O_RDONLY), version

    def release(self, path: str) -> None:
        """Close the version that `preserve` kept for a path. The caller must hold the lock."""
        if pin := self._preserved.pop(path, None):
            os.close(pin[0])

    def _read(self, content_id: str, offset: int, size: int) -> bytes:
        with suppress(OSError), self._opened(content_id) as (handle, _):
            return os.pread(handle, size, offset)
        # Retry once, because the file may have been renamed or preserved during the first read.
        with self._opened(content_id) as (handle, _):
            return os.pread(handle, size, offset)

    def _is_withheld(self, version: Change) -> bool:
        """Return whether a local file is private, so that it must not be sent or duplicated."""
        if self._endpoint.disk != HOME or version.entry is None:
            return False
        return bool(
            version.is_private or why_kept_local(self._endpoint.root, version.path, version.entry)
        )

    @contextmanager
    def _opened(self, content_id: str) -> Iterator[tuple[int, Change]]:
        with self._endpoint.lock:
            pins = *self._pinned, *self._preserved.values()
            pin = next((pin for pin in pins if pin[1].content_id == content_id), None)
            if pin:
                handle, version = os.dup(pin[0]), pin[1]
            elif (found := self.find(content_id)) and os.path.lexists(found[0]):
                handle, version = os.open(found[0], READ_FLAGS), found[1]
            else:
                raise _StaleError
        try:
            yield handle, version
            # Check after the read, so that a concurrent write shows up in the size or mtime.
            status, entry = os.fstat(handle), version.entry
            now = status.st_size, status.st_mtime_ns
            if entry and not version.is_snapshot and now != (entry.size, entry.mtime_ns):
                raise _StaleError
        finally:
            os.close(handle)
