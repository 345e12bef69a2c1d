"""Upload the models and datasets that a command uses to the remote Hugging Face caches.

The files are stored where a download would put them, so a gated model loads without a token.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from arignote.base.errors import UserError
from arignote.ssh import command
from arignote.ssh.connection import AgentConnection
from arignote.ssh.console import Console
from arignote.ssh.disk import hub_cache, tree
from arignote.ssh.disk.amount import Amount
from arignote.ssh.disk.listing import Type
from arignote.ssh.disk.privacy import why_kept_local
from arignote.ssh.files import refusals
from arignote.ssh.files.mirror_set import send_files
from arignote.ssh.files.outside_roots import OutsideRoot
from arignote.ssh.hosts import Hosts


class HubCopies:
    """Uploads the locally cached Hub models and datasets that the command `words` refers to.

    Args:
        variables: returns a host's arguments for `Torchrun.warm_up`, whose environment variables
            determine where its caches are.
    """

    def __init__(
        self,
        hosts: Hosts,
        console: Console,
        words: Sequence[str],
        variables: Callable[[str], Mapping[str, Any]],
        most_gb: float,
    ) -> None:
        self._hosts, self._console, self._variables = hosts, console, variables
        self._words, self._most_gb = words, most_gb
        self._ids: set[str] | None = None
        self._said: set[str] = set()
        self.unsent: dict[str, dict[str, Amount]] = defaultdict(dict)
        """For each host, the missing models and datasets that exceed the size limit."""

    def send(self, names: Sequence[str]) -> None:
        """Upload the model and dataset files that are missing on the hosts in `names`."""
        if self._ids is None:
            # Search only once, because by a restart another host may have modified these files.
            self._ids = hub_cache.ids_in(command.without_env(self._words))
        for title, folders in hub_cache.entries(self._ids):
            for cache, entry in folders:
                try:
                    self._send(title, cache, entry, names)
                except UserError as error:
                    self._say(
                        f"could not upload {title}, so the remote hosts will have to download it: "
                        f"{error}"
                    )

    def _send(self, title: str, cache: str, entry: str, names: Sequence[str]) -> None:
        root = (hub_cache.folders(os.environ)[cache] / entry).resolve()
        refs = hub_cache.refs_in(root)
        commits = {
            *refs.values(),
            *(
                snapshot.name
                for snapshot in root.glob("snapshots/*")
                if snapshot.name in (self._ids or ())
            ),
        }
        listed = dict(OutsideRoot([root], root).scan().folders())
        # Any symlink that the scan did not follow points to a blob of this cache entry.
        sizes = {
            path: (root / path).stat().st_size
            for path, entry in tree.unpacked(listed, listed).items()
            if hub_cache.is_needed(cache, path, commits)
            and entry.type != Type.FOLDER
            and (root / path).is_file()
            and not why_kept_local(root, path, entry)
        }

        def ask(connection: AgentConnection) -> list[str] | None:
            variables = self._variables(connection.name)
            return connection.agent.outside.lacks_in_hub(
                cache, entry, list(sizes), refs, **variables
            )

        files = {}
        for name, lacking in self._hosts.each(ask, names if sizes else ()).items():
            wanted = {path: sizes[path] for path in lacking or () if path in sizes}
            amount = Amount(len(wanted), sum(wanted.values()), is_whole=True)
            if lacking is None:
                self._say(
                    f"{name} has a different version of {title} in its Hugging Face cache, and "
                    "Arignote does not overwrite it. To use your local version instead, move "
                    f"{entry} out of the cache on {name} and run the command again."
                )
            elif amount.needs_gb() > self._most_gb:
                self.unsent[name][title] = amount
                self._say(
                    f"{name} does not have {title} ({amount.size / 1e9:.3g} GB) and will have to "
                    f"download it. {refusals.allow(amount.needs_gb())} to upload your local copy "
                    "instead."
                )
            elif wanted:
                files[name] = wanted
        if files:
            stages = self._hosts.each(
                lambda connection: connection.agent.outside.stage_for_hub(
                    list(files[connection.name])
                ),
                files,
            )
            send_files(self._hosts, self._console, root, files, stages, title)
            self._hosts.each(lambda connection: connection.agent.outside.add_to_hub(), files)

    def _say(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._console.remark(line)
