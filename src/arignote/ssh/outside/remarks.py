"""The lines at the start about outside paths that a host lacks, or has in another version."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from arignote.base.errors import shorten
from arignote.ssh.console import Console, with_tilde
from arignote.ssh.disk import privacy
from arignote.ssh.files import missing
from arignote.ssh.files.outside_roots import OutsideRoot, siblings_in
from arignote.ssh.hosts import Hosts
from arignote.ssh.outside.own_paths import Compared
from arignote.ssh.remedy import Remedy


class OutsideRemarks:
    """The lines of one run. They appear when its workers start.

    Attributes:
        paths: those of which a line has said that they are missing or differ.
        too_large: for those of them that a higher limit would bring, that limit.
        has_refused: whether a line has said that a host does not get a path.
    """

    def __init__(self, hosts: Hosts, console: Console) -> None:
        self._hosts, self._remark = hosts, console.remark
        self.paths: list[Path] = []
        self.too_large: dict[Path, float] = {}
        self.has_refused = False

    def never_copied(self, path: Path, why: str, lacking: Sequence[str]) -> None:
        """Name a path that no limit would let us copy."""
        self.paths.append(path)
        advice = (
            "pass one of its subdirectories instead"
            if why == privacy.HOME
            else self._rsync(path, lacking)
        )
        self._lacks(str(path), why, lacking, advice)

    def not_copied(
        self, outside: OutsideRoot, why: str, advice: str, lacking: Sequence[str]
    ) -> None:
        """Name a root that is too large, or for which a host has no room."""
        self.paths += outside.paths
        self._lacks(str(outside), why, lacking, self._rsync(outside.whole, lacking), advice)

    def not_compared(self, name: str, outside: OutsideRoot) -> None:
        """Say that a host's own files may differ."""
        self._remark(
            f"{name} will use its own version of {outside}, which is too large to compare with "
            "your local version"
        )

    def hidden(self, name: str, outside: OutsideRoot) -> None:
        """Say that a copy only hides a host's own files from Python."""
        self._remark(
            f"{name} has its own files in {outside}, and they differ from your local files. Python "
            "code will read your files, but compiled code would read the host's files. To avoid "
            "this, move the host's files out of the way."
        )

    def differing(
        self, name: str, outside: OutsideRoot, compared: Compared, most_gb: float
    ) -> None:
        """Name one of a host's own files that differs."""
        self.paths += outside.paths
        gb = compared.ours.needs_gb()
        options = Remedy([compared.path or outside.whole], copy_gb=gb if gb > most_gb else 0)
        self._remark(
            f"{name} will use its own version of {outside}, which differs from your local version "
            f"({compared.difference}). Add {options} to upload your version."
        )

    def only_there(self, path: Path, names: Sequence[str]) -> None:
        """Say that the results at a path will not come here."""
        self._remark(
            f"{path} exists only on {shorten(names)}, so anything that your script writes there "
            "will not be copied back to the local host"
        )

    def not_yet(self, path: Path) -> None:
        """The path of `--copy` may be mistyped."""
        self._remark(
            f"--copy {with_tilde(path)} does not exist yet. Files that the run writes there will "
            "be synced between the hosts."
        )

    def shared_output(self, path: Path, name: str) -> None:
        """Say that a host does not use its own empty directory, which may be meant for a cache."""
        self._remark(
            f"the empty output directory {with_tilde(path)} will be shared with {name}, so all "
            "workers see the same files in it. If each host needs its own files there, include "
            "RANK instead of LOCAL_RANK in the file names."
        )

    def siblings(self, outside: OutsideRoot, names: Sequence[str]) -> None:
        """Name the existing files next to a path, which a shell script would silently miss."""
        if paths := [outside.root / path for path in siblings_in(outside.root, outside.scope)]:
            what = "will not be copied in advance"
            self._remark(missing.about_siblings(shorten(names), paths, what))

    def _rsync(self, path: Path, lacking: Sequence[str]) -> str:
        return (
            f"run {missing.how_to_copy(path, self._hosts.by_name[lacking[0]])} to copy it manually"
        )

    def _lacks(
        self, what: str, why: str, lacking: Sequence[str], advice: str, about_limit: str = ""
    ) -> None:
        self.has_refused = True
        self._remark(
            f"{what} is missing on {shorten(lacking)} and will not be copied ({why}). "
            f"{about_limit}If your script reads it there, {advice}."
        )
