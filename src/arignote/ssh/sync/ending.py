"""When the workers have ended, make the user's folder whole, and lose no version of a file."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from arignote.ssh.disk.listing import Type, is_log, stays_inside
from arignote.ssh.sync.changes import FOLDER, Change, writer_of
from arignote.ssh.sync.endpoint import Folder
from arignote.ssh.sync.fetching import Fetcher
from arignote.ssh.sync.placeholders import remove_empty_folders


class Ending:
    """Call `plan` when the changes of all hosts have been applied, and then `carry_out`.

    Args:
        labels: the name of each host's folder in `.arignote/aside`.
    """

    def __init__(self, folder: Folder, fetcher: Fetcher, labels: Sequence[str]) -> None:
        self._folder, self._fetcher, self._labels = folder, fetcher, labels
        self._losers: list[Change] = []
        self._contested: list[str] = []

    def plan(self) -> list[tuple[int, int]]:
        """Give each path its winner; return the writer and the size of each file to fetch."""
        folder = self._folder
        with folder.lock:
            living = {path: folder.versions.rivals(path) for path in folder.versions.living}
        winners = {path: next(iter(versions), None) for path, versions in living.items()}
        rivals = {p: some for p, some in living.items() if len({one.token for one in some}) > 1}
        self._contested = list(rivals)
        pairs = ((some[0], one) for some in rivals.values() for one in some[1:])
        digests = self._fetcher.digests(
            {one for pair in pairs if _may_be_equal(*pair) for one in pair}
        )
        equal: set[Change] = set()
        for path, (winner, *others) in rivals.items():
            alike = [winner, *(one for one in others if _is_equal(one, winner, digests))]
            equal.update(alike)
            # What is here already need not travel.
            winners[path] = next((one for one in alike if one == folder.shown(path)), winner)
        with folder.lock:
            folder.refresh(path for path, one in winners.items() if one and one.token != FOLDER)
            # The user may have saved a file meanwhile.
            edited = {one.path for one in folder.outbox if one not in living.get(one.path, [one])}
            folder.show({path: one for path, one in winners.items() if path not in edited})
            put_away = set(folder.displaced.values())
            for path, versions in living.items():
                shown = folder.shown(path)
                tokens = {FOLDER, shown and shown.token}
                is_settled = equal if shown in equal else set()
                rest = (one for one in versions if one.token not in tokens)
                self._losers += [one for one in rest if not (one in put_away or one in is_settled)]
            files = [one for one in (*folder.awaited.values(), *self._losers) if one.is_file]
        return [(writer_of(one), one.entry.size) for one in files if one.entry]

    def carry_out(self, may_be_torn: bool) -> dict[str, Any]:
        """Fetch the files, and return the paths that deserve a line.

        Args:
            may_be_torn: whether a worker may have been ended while it wrote. Then the user's files
                that it has replaced stay aside too.
        """
        folder = self._folder
        awaited = list(folder.awaited.values())
        wanted = [one for one in (*awaited, *self._losers) if one.is_file]
        # All workers have ended, so a file that is still open belongs to some other program.
        tokens = {one.token for one in wanted if one.is_open}
        files, problems = self._fetcher.download(awaited, tokens, announces=False)
        with folder.lock:
            folder.deliver(files)
        report: dict[str, list[str]] = {"conflicts": [], "links": [], "deleted": [], "replaced": []}
        losers = [one for one in self._losers if one.is_file]
        files, more = self._fetcher.download(losers, tokens, announces=False)
        for one in self._losers:
            kind, source = "conflicts", files.pop(one.token, None)
            if one.entry is not None and one.entry.type == Type.LINK:
                (source := folder.placeholders.new_file()).symlink_to(one.entry.target)
                kind = kind if stays_inside(one.path, one.entry.target) else "links"
            if source is not None:
                folder.placeholders.aside.keep(source, f"{self._labels[one.host]}/{one.path}")
                report[kind].append(one.path)
        self._sort_displaced(report, may_be_torn)
        problems |= more
        return {
            "lines": {kind: sorted({p for p in report[kind] if not is_log(p)}) for kind in report},
            "aside": str(folder.placeholders.aside.folder) if any(report.values()) else "",
            "contested": self._contested,
            "lacking": [
                (writer_of(one), one.token, one.path, problems[one.token])
                for one in wanted
                if one.token in problems
            ],
        }

    def _sort_displaced(self, report: dict[str, list[str]], may_be_torn: bool) -> None:
        folder = self._folder
        for place, old in folder.displaced.items():
            if old.path in folder.awaited or not os.path.lexists(place):
                continue  # It returns to its place.
            if old == folder.versions.own_at(old.path):
                report["conflicts"].append(old.path)
            elif folder.shown(old.path) is None or old.host == folder.host:
                report["deleted"].append(old.path)
            elif may_be_torn:
                report["replaced"].append(old.path)
            else:
                place.unlink()
                remove_empty_folders(place.parent)


def _may_be_equal(one: Change, other: Change) -> bool:
    sizes = {version.entry.size for version in (one, other) if version.entry}
    return one.is_file and other.is_file and len(sizes) == 1


def _is_equal(one: Change, other: Change, digests: Mapping[str, str]) -> bool:
    if one.entry and other.entry and one.entry.type == Type.LINK:
        return one.entry.target == other.entry.target
    return digests.get(one.token, one.token) == digests.get(other.token, other.token)
