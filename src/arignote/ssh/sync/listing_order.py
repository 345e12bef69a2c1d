"""The order in which all workers list a folder: that of the launcher's host."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.listing import CACHES
from arignote.ssh.disk.privacy import is_secret


def in_order(names: Sequence[str], order: Sequence[str]) -> list[str]:
    """Return `names` as in `order`, followed by the others in the order of the alphabet."""
    present = set(names)
    return [*filter(present.__contains__, order), *sorted(present.difference(order))]


class Orders:
    """The launcher's answers for the folders that have changed, or that no mirror has.

    A file's place in its folder may change when it arrives. So an answer holds until a worker lists
    a name that it did not have, and all workers that list the same names get the same order.
    """

    def __init__(self) -> None:
        self._known: dict[Path, list[str]] = {}
        self._lock = threading.Lock()

    def of(self, folder: Path, names: Sequence[str]) -> list[str]:
        """Return these names of a folder in their order. No other name leaves this host."""
        common = [name for name in names if not (name in CACHES or is_secret(name))]
        with self._lock:
            if not set(self._known.get(folder, ())).issuperset(common):
                listed: list[str] = []
                with suppress(OSError):
                    listed = os.listdir(folder)  # noqa: PTH208
                self._known[folder] = in_order(common, listed)
            return in_order(names, self._known.get(folder, ()))
