"""The lines at the start about outside paths that a host lacks, or has in another version."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from arignote.base.errors import shorten
from arignote.ssh.console import Console
from arignote.ssh.disk import privacy
from arignote.ssh.disk.amount import Amount
from arignote.ssh.files import missing, refusals
from arignote.ssh.files.outside_roots import OutsideRoot
from arignote.ssh.hosts import Hosts


class OutsideRemarks:
    """Each method has one line.

    Attributes:
        paths: those of which a line has said that they are missing or differ.
    """

    def __init__(self, hosts: Hosts, console: Console) -> None:
        self._hosts, self._remark = hosts, console.remark
        self.paths: list[Path] = []

    def never_copied(self, path: Path, why: str, lacking: Sequence[str]) -> None:
        """Name a path that no limit would let us copy."""
        self.paths.append(path)
        advice = "name a folder within it" if why == privacy.HOME else self._rsync(path, lacking)
        self._lacks(str(path), why, lacking, advice)

    def not_copied(
        self, outside: OutsideRoot, why: str, advice: str, lacking: Sequence[str]
    ) -> None:
        """Name a root that is too large, or for which a host has no room."""
        self.paths += outside.paths
        self._lacks(str(outside), why, lacking, advice + self._rsync(outside.whole, lacking))

    def not_compared(self, name: str, outside: OutsideRoot) -> None:
        """Say that a host's own files may differ."""
        self._remark(f"{name} uses its own {outside}, which is too large to compare")

    def hidden(self, name: str, outside: OutsideRoot) -> None:
        """Say that a copy only hides a host's own files from Python."""
        self._remark(
            f"{name} has other files in {outside}: Python gets yours, but compiled code "
            "would get those, so move them away"
        )

    def differing(
        self, name: str, outside: OutsideRoot, theirs: Amount, ours: Amount, there: str
    ) -> None:
        """Say that a host's own files differ."""
        self.paths += outside.paths
        self._remark(
            f"{name} uses its own {outside}, whose files differ: {theirs} there, and "
            f"{ours} here; if the script reads them there, make them equal with "
            f"{refusals.rsync_command(outside.whole, name, there)}, and delete the rest"
        )

    def differing_shards(self, name: str, outside: OutsideRoot, shards: Sequence[str]) -> None:
        """Say that a host's own shards differ."""
        self.paths += outside.paths
        self._remark(
            f"{name} uses its own {outside}, whose shards differ from yours "
            f"({shorten(shards)}): move it away on {name}, so that it gets a copy"
        )

    def _rsync(self, path: Path, lacking: Sequence[str]) -> str:
        return f"copy it with {missing.how_to_copy(path, self._hosts.by_name[lacking[0]])}"

    def _lacks(self, what: str, why: str, lacking: Sequence[str], advice: str) -> None:
        self._remark(
            f"{what} is not copied ({why}), and is missing on {shorten(lacking)}: if the script "
            f"reads it there, {advice}"
        )
