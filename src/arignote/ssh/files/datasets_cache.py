"""Make a cleared `datasets` cache on the local host take effect on the remote hosts.

`datasets` does not notice that an imported function has changed, so users clear its cache after
such an edit. The cached files have different names on each host, so we compare by dataset: once a
local file of a dataset is gone, the remote hosts delete what our runs computed for it.

Each host has a *ledger* with one line of JSON per file. The local ledger lists the whole cache. A
remote ledger lists only what our workers created (`worker/datasets_ledger.py`), so that nothing
else is ever deleted.
"""

from __future__ import annotations

import json
import os
import platform
import re
import time
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from arignote.base.env_vars import DATASETS_LEDGER_VARIABLE
from arignote.ssh.disk import hub_cache
from arignote.ssh.files.mirror_store import mirrors_folder

_DATASET = re.compile(r"([^/]+)/[^/]+/\d+\.\d+\.\d+/(?:[^/]+/)?[^/]+$|([^/]+)/[^/]+$")
"""Finds the dataset in a path such as `json/default-1a2b/0.0.0/3c4d/cache-5e6f.arrow`."""
_ALL = "all"
"""Stands for all datasets, because we know nothing about the time before the ledger was created."""


class _Line(NamedTuple):
    """A cached file, or with an `mtime_ns` of 0, a dataset that was found to be cleared."""

    path: str
    mtime_ns: int
    begun_ns: int
    """The launcher's time at the start of the run that added this line."""

    @property
    def dataset(self) -> str:
        """A hash of the dataset's name, since a remote host need not learn the name."""
        found = _DATASET.search(self.path)
        return f"{zlib.crc32(os.fsencode(found[1] or found[2] if found else '')):x}"

    def is_unchanged(self) -> bool:
        return _mtime_of(self.path) == self.mtime_ns


class LocalCache:
    """Finds out which datasets the user has cleared, and updates the local ledger."""

    def __init__(self) -> None:
        self._begun_ns = now = time.time_ns()
        self._launcher = f"{zlib.crc32(os.fsencode(platform.node())):x}"
        self._ledger = _ledger(f"local-{self._launcher}")
        lines = _read(self._ledger)
        self._cleared = {_ALL: now} | {one.path: one.begun_ns for one in lines if not one.mtime_ns}
        files = {line.path: line for line in lines if line.mtime_ns}
        gone = [line for line in files.values() if not line.is_unchanged()]
        self._cleared |= {line.dataset: now for line in gone}
        for line in gone:
            del files[line.path]
        found = (_Line(path, _mtime_of(path), now) for path in _tables() if path not in files)
        new = [line for line in found if line.mtime_ns]
        self._files = [*files.values(), *new]
        cleared = [_Line(dataset, 0, time_ns) for dataset, time_ns in self._cleared.items()]
        if gone or self._cleared[_ALL] == now:
            _write(self._ledger, [*cleared, *self._files], "w")
        else:
            _write(self._ledger, new, "a")

    def variables(self) -> dict[str, str]:
        """Return the environment variables for the local workers."""
        return _variables(self._ledger, self._begun_ns)

    def setup(self) -> dict[str, Any]:
        """Return the arguments of `drop_outdated`."""
        is_new = self._cleared[_ALL] == self._begun_ns
        return {
            "launcher": self._launcher,
            "begun_ns": self._begun_ns,
            "cleared": self._cleared,
            "kept": [one.mtime_ns for one in self._files if is_new or one.dataset in self._cleared],
        }


def drop_outdated(
    launcher: str, begun_ns: int, cleared: Mapping[str, int], kept: Collection[int]
) -> dict[str, str]:
    """On a remote host, delete our runs' outdated results, and return the workers' variables.

    Args:
        cleared: for each dataset, when the launcher last found it cleared.
        kept: the mtimes of the local cache's files, which identify them on a shared file system.
    """
    ledger, kept = _ledger(f"from-{launcher}"), set(kept)
    lines = _read(ledger)
    outdated = {
        line
        for line in lines
        if line.begun_ns < max(cleared[_ALL], cleared.get(line.dataset, 0))
        and line.mtime_ns not in kept
    }
    ours = {Path(line.path) for line in outdated if line.is_unchanged()}
    for folder in {path.parent for path in ours}:
        with suppress(OSError):
            paths = set(folder.iterdir())
            # `datasets` trusts any existing directory, so a generated one goes whole or not at all.
            for path in paths & ours:
                if paths <= ours or path.name.startswith("cache-"):
                    path.unlink()
            if paths <= ours:
                folder.rmdir()
    if outdated:
        _write(ledger, [line for line in lines if line not in outdated], "w")
    return _variables(ledger, begun_ns)


def _tables() -> Iterator[str]:
    """Yield the Arrow files in the local cache, without searching its extracted downloads."""
    cache = hub_cache.folders(os.environ)["datasets"]
    for folder, folders, names in os.walk(cache):
        folders[:] = [n for n in folders if n != "downloads" and not n.endswith(".incomplete")]
        yield from (f"{folder}/{name}" for name in names if name.endswith(".arrow"))


def _ledger(name: str) -> Path:
    return mirrors_folder().with_name("datasets") / f"{name}.jsonl"


def _variables(ledger: Path, begun_ns: int) -> dict[str, str]:
    return {DATASETS_LEDGER_VARIABLE: json.dumps([begun_ns, str(ledger)])}


def _mtime_of(path: str) -> int:
    with suppress(OSError):
        return os.lstat(path).st_mtime_ns
    return 0


def _read(ledger: Path) -> list[_Line]:
    lines = []
    with suppress(OSError):
        for text in ledger.read_bytes().splitlines():
            # A full disk or a killed worker may have truncated a line.
            with suppress(ValueError, TypeError):
                path, mtime_ns, begun_ns = json.loads(text)
                lines.append(_Line(str(path), int(mtime_ns), int(begun_ns)))
    return lines


def _write(ledger: Path, lines: Iterable[_Line], mode: str) -> None:
    # If the local ledger is lost, the remote hosts only compute their results again.
    with suppress(OSError):
        if text := "".join(f"{json.dumps(line)}\n" for line in lines):
            ledger.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with ledger.open(mode) as file:
            file.write(text)
