"""Decide whether a command-line path that does not exist yet is an output path to sync."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk import privacy
from arignote.ssh.disk.listing import OURS, is_plain
from arignote.ssh.files.outside_roots import nearest_folder
from arignote.ssh.hosts import Hosts


def needs_mirror(path: Path, *, is_output: bool, has_worker_here: bool) -> bool:
    """Return whether a path that does not exist yet should be synced as a likely output.

    Args:
        is_output: whether the name of its option indicates an output.
    """
    folder, home = nearest_folder(path), Path.home().resolve()
    missing = path.relative_to(folder)
    can_create = os.access(folder, os.W_OK | os.X_OK) and not os.path.lexists(
        folder / missing.parts[0]
    )
    if not (can_create and is_plain(str(missing))) or privacy.why_never_copied(path):
        return False
    if path.is_relative_to(home) and home.name:
        return True
    # Temporary files are usually per host, and an argument that starts with "/" may not be a path.
    temporary = ("/tmp", "/var/tmp", "/dev/shm", os.path.realpath(tempfile.gettempdir()))
    is_doubtful = not folder.name or any(map(path.is_relative_to, temporary))
    return has_worker_here and (is_output or not is_doubtful)


def hosts_sharing(hosts: Hosts, names: Collection[str], folder: Path) -> set[str]:
    """Return the hosts that see a temporary file created in the local directory `folder`."""
    if not names:
        return set()
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=folder, prefix=f"{OURS}-") as file:
        sees = hosts.each(lambda connection: connection.agent.host.exists(file.name), names)
        return {name for name in sees if sees[name]}
    return set()
