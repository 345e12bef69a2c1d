"""After a worker has failed, say what its host has lacked, and what to do."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from arignote.base.errors import ArignoteError, shorten
from arignote.ssh.files import missing
from arignote.ssh.folders import Folders
from arignote.ssh.hosts import Hosts

_LAST_LINES = 4


class Advice:
    """In all methods, `error` is the end of what a host's workers have printed or reported."""

    def __init__(self, hosts: Hosts, folders: Folders) -> None:
        self._hosts, self._folders = hosts, folders

    def about_unfetched(self, host: str, error: str) -> list[str]:
        """Return lines about files of the copied folders. They are only known until the merge."""
        lines = []
        with suppress(ArignoteError):
            mirrors = self._hosts.by_name[host].agent.mirrors
            lazy = mirrors.placeholders() if host in self._hosts.remote else []
            if paths := [path for path in lazy if Path(path).name in error]:
                lines.append(
                    f"{host} had not fetched {shorten(paths)} yet; if compiled code has missed "
                    "one of these files, call os.path.exists on it first"
                )
        if missed := self._folders.missed:
            lines.append(
                f"a worker has missed {shorten(missed)}, which another host has in a cache or as a "
                "secret: let each host write its own, or use another name"
            )
        return lines

    def about_uncopied(self, host: str, error: str) -> str:
        """Return the advice for a worker that has failed for the lack of what we never copy."""
        folders = self._folders
        # Many programs ask git at their start, and go on without its answer.
        last_lines = "\n".join(error.splitlines()[-_LAST_LINES:])
        advice = host in folders.mirrored and missing.about_git(host, last_lines, folders.root)
        if host in self._hosts.remote:
            names = folders.host_paths.names()[host]
            advice = (
                advice
                or missing.about_token(host, error)
                or missing.about_datasets(host, error, names)
            )
        return advice or missing.about_kernels(host, error)
