"""Make all workers list a directory in the same order as the local host does."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.listing import CACHES
from arignote.ssh.worker import secret_names


def in_order(names: Sequence[str], order: Sequence[str]) -> list[str]:
    """Sort `names` according to `order`, with any remaining names last, alphabetically."""
    present = set(names)
    return [*filter(present.__contains__, order), *sorted(present.difference(order))]


class Orders:
    """Caches the order in which the local host lists each directory, for remote workers to use.

    A file's position may change when it arrives. A cached order is therefore kept until a worker
    lists a new name, so that all workers that list the same names get the same order.
    """

    def __init__(self) -> None:
        self._known: dict[Path, list[str]] = {}
        self._lock = threading.Lock()

    def of(self, folder: Path, names: Sequence[str]) -> list[str]:
        """Sort `names` in the order in which the local host lists the directory `folder`."""
        common = [name for name in names if not (name in CACHES or secret_names.is_certain(name))]
        with self._lock:
            if not set(self._known.get(folder, ())).issuperset(common):
                listed: list[str] = []
                with suppress(OSError):
                    listed = os.listdir(folder)  # noqa: PTH208
                self._known[folder] = in_order(common, listed)
            return in_order(names, self._known.get(folder, ()))
