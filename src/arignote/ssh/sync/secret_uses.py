"""Stop a run whose remote workers need a file that stayed local because it looks like a secret."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from arignote.base.errors import shorten
from arignote.base.files import read_bytes
from arignote.launch_common.variables import is_secret, may_be_setting
from arignote.ssh.console import with_tilde
from arignote.ssh.disk import privacy
from arignote.ssh.disk.changes import HOME
from arignote.ssh.disk.listing import ancestors, entry_at, is_plain
from arignote.ssh.disk.original import Original
from arignote.ssh.protocol.disk import Disk
from arignote.ssh.remedy import Difference, Inputs, Moment, Remedy
from arignote.ssh.worker import secret_names
from arignote.ssh.worker.protocol import Access

_ASSIGNMENT = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?([\w.]+)[ \t]*=[ \t]*(?:"([^"]*)"|'([^']*)'|(\S*))""", re.MULTILINE
)


class SecretUses:
    """Notices which withheld files of one synced directory the remote workers need.

    A remote worker needs a file if it looks for the file. It also needs a file that a local worker
    reads from a directory that the remote worker has listed, as in a dataset.

    Args:
        names: the host name for each disk (a numbered copy of the directory).
    """

    def __init__(
        self, inputs: Inputs, original: Original, names: Sequence[str], disks: Sequence[Disk]
    ) -> None:
        self._inputs, self._original, self._names, self._disks = inputs, original, names, disks
        self._wanted: dict[tuple[int, str], str] = {}
        """Maps each disk and path to the reason why the file is withheld."""
        self._listed: set[tuple[int, str]] = set()
        self._read_here: dict[str, str] = {}
        self._announced: set[tuple[int, str]] = set()
        inputs.add_check(self._check)

    def note(self, disk: int, path: str, access: Access) -> None:
        """Record a worker's access to `path`. Any thread may call this."""
        if not is_plain(path):
            return
        if access is Access.LIST:
            self._listed.add((disk, path))
        elif disk == HOME:
            if access is Access.READ and (why := self._why_withheld(path)):
                self._read_here[path] = why
        elif access in (Access.LOOK, Access.READ) and (why := self._why_withheld(path)):
            # A script that calls `load_dotenv` trains in the same way without its tokens.
            is_optional = access is Access.LOOK and secret_names.is_dotenv(Path(path).name)
            if not is_optional or settings_in(self._original.root / path):
                self._wanted[disk, path] = why
        if new := (self._missed_in_listings() | dict(self._wanted)).keys() - self._announced:
            self._announced |= new
            self._inputs.request_check()

    def close(self) -> None:
        """Forget all accesses, because the workers have exited and their files may change."""
        self._wanted, self._read_here = {}, {}

    def _why_withheld(self, path: str) -> str:
        root = self._original.root
        entry = entry_at(root, path)
        if entry is None or privacy.is_of_library(root / path):
            return ""
        why = privacy.why_kept_local(root, path, entry)
        is_meant = self._original.scope.covers(path) and (root / path).is_file()
        return why if is_meant and why in (privacy.LOOKS_SECRET, privacy.HAS_KEY) else ""

    def _missed_in_listings(self) -> dict[tuple[int, str], str]:
        # Libraries list the working directory in every run, and patterns skip hidden files.
        return {
            (disk, path): why
            for path, why in dict(self._read_here).items()
            for disk in range(HOME + 1, len(self._disks))
            if "/." not in f"/{path}"
            and any((disk, folder) in self._listed for folder in self._folders_showing(path))
        }

    def _folders_showing(self, path: str) -> Iterator[str]:
        """Yield the directories whose listings on a remote host do not lead to `path`."""
        for folder in ancestors(path):
            yield folder
            if not secret_names.is_in(folder):
                return

    def _check(self, _: Moment) -> Iterator[Difference]:
        for (disk, path), why in (self._missed_in_listings() | dict(self._wanted)).items():
            with suppress(OSError):
                # The worker may have created its own file in the meantime.
                if self._disks[disk].look(path, reads=False):
                    self._wanted.pop((disk, path), None)
                    continue
            yield self._difference(self._names[disk], path, why)

    def _difference(self, host: str, path: str, why: str) -> Difference:
        file = self._original.root / path
        shown = with_tilde(file) if self._original.prefix else path
        what = f"a worker on {host} needs {shown}, which was not copied because it {why}"
        if secret_names.is_dotenv(file.name) and (settings := settings_in(file)):
            what += f", but which also sets {shorten(settings)}"
        return Difference(host, what, Remedy([file]))


def settings_in(file: Path) -> list[str]:
    """Return the names of the variables in a `.env` file that do not look like secrets."""
    try:
        # Dropping the NUL bytes keeps the names of a UTF-16 file readable.
        text = read_bytes(file).replace(b"\0", b"").decode("ascii", errors="ignore")
    except OSError:
        return []
    assigned = {name: "".join(parts) for name, *parts in _ASSIGNMENT.findall(text)}
    return [
        name
        for name, value in assigned.items()
        if value and (not is_secret(name, value) or may_be_setting(name, value))
    ]
