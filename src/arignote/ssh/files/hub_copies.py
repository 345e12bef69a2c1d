"""Upload the models and datasets that a command uses to the remote Hugging Face caches.

The files are stored where a download would put them, so a gated model loads without a token.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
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
from arignote.ssh.remedy import Difference, Moment, Remedy


class HubCopies:
    """Uploads the locally cached Hub models and datasets that the command `words` refers to.

    Args:
        variables: returns a host's arguments for `Torchrun.warm_up`, whose environment variables
            determine where its caches are.
        is_settled: returns whether `--copy` or `--no-copy` already covers a local path.
    """

    def __init__(
        self,
        hosts: Hosts,
        console: Console,
        words: Sequence[str],
        variables: Callable[[str], Mapping[str, Any]],
        most_gb: float,
        is_settled: Callable[[Path], bool],
    ) -> None:
        self._hosts, self._console, self._variables = hosts, console, variables
        self._words, self._most_gb = words, most_gb
        self._is_settled = is_settled
        self._outdated: dict[tuple[str, str, str], str] = {}
        """The description of each cache entry of which a host had another revision at startup."""
        hosts.inputs.add_check(self._check)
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
        root = _root_of(cache, entry)
        if self._is_settled(root):
            return
        refs = hub_cache.refs_in(root)
        pinned = {one.name for one in root.glob("snapshots/*")} & (self._ids or set())
        commits = {*refs.values(), *pinned}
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
            # A command that names a commit does not depend on where the branches point.
            return self._lacking(connection.name, cache, entry, list(sizes), {} if pinned else refs)

        files = {}
        for name, lacking in self._hosts.each(ask, names if sizes else ()).items():
            wanted = {path: sizes[path] for path in lacking or () if path in sizes}
            amount = Amount(len(wanted), sum(wanted.values()), is_whole=True)
            if lacking is None:
                self._outdated[name, cache, entry] = title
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

    def _check(self, _: Moment) -> Iterator[Difference]:
        """Report the revisions that still differ. Workers that can reach the Hub update them."""
        for (name, cache, entry), title in list(self._outdated.items()):
            root = _root_of(cache, entry)
            if self._lacking(name, cache, entry, [], hub_cache.refs_in(root)) is None:
                what = f"{name} has a different revision of {title} in its Hugging Face cache"
                yield Difference(name, what, Remedy([root]))

    def _lacking(
        self, name: str, cache: str, entry: str, paths: list[str], refs: dict[str, str]
    ) -> list[str] | None:
        outside = self._hosts.by_name[name].agent.outside
        return outside.lacks_in_hub(cache, entry, paths, refs, **self._variables(name))

    def _say(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._console.remark(line)


def _root_of(cache: str, entry: str) -> Path:
    return (hub_cache.folders(os.environ)[cache] / entry).resolve()
