"""The named outside paths that a host has itself, and so uses instead of a copy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from arignote.base.errors import shorten
from arignote.ssh.disk.listing import entry_at, is_plain, is_same
from arignote.ssh.disk.presence import examine
from arignote.ssh.disk.tree import Tree
from arignote.ssh.files import refusals, shards
from arignote.ssh.files.outside_roots import OutsideRoot, fingerprint
from arignote.ssh.hosts import Hosts
from arignote.ssh.protocol.agent import Outside

_MOST_COMPARED = 64
"""Of a host's own shards, we compare the newest."""


@dataclass
class OwnPaths:
    """Those of the host with this `name`."""

    hosts: Hosts
    name: str
    begun_ns: int = 0
    real: dict[Path, str] = field(default_factory=dict)
    """For each of the user's paths, its form without links there."""
    spellings: set[str] = field(default_factory=set)
    """The paths that the host has as the user has written them."""

    @property
    def _agent(self) -> Outside:
        return self.hosts.by_name[self.name].agent.outside

    def has_same(self, outside: OutsideRoot) -> bool:
        """Return whether all files are equal. Two versions of some weights have the same size."""
        here, there = [*map(str, outside.paths)], [self.real[path] for path in outside.paths]

        def is_equal(*, reads: bool) -> bool:
            ours, theirs = self.hosts.beside(
                partial(fingerprint, here, reads=reads),
                lambda _: self._agent.fingerprint(there, reads=reads),
                [self.name],
            )
            return ours == theirs[self.name]

        return is_equal(reads=False) or is_equal(reads=True)

    def differing_shards(self, outside: OutsideRoot, found: Tree) -> list[str]:
        """Return their names. Each host may have kept its own worker's, with the same sizes."""
        entries, pairs = shards.in_tree(found), {}
        newest = sorted(entries, key=lambda path: -entries[path].mtime_ns)[:_MOST_COMPARED]
        for path in (outside.root / path for path in newest):
            top = next(filter(outside.paths.__contains__, (path, *path.parents)))
            pairs[path] = str(self.real[top] / path.relative_to(top))
        ours, answers = self.hosts.beside(
            lambda: [examine([str(path)], 0, lists=False) for path in pairs],
            lambda _: self._agent.examine([([path], False) for path in pairs.values()]),
            [self.name] if pairs else [],
        )
        compared = zip(pairs, ours, answers.get(self.name, ()), strict=True)
        return [
            p.name for p, one, other in compared if one and one.version != (other and other.version)
        ]

    def about_writes(self, paths: Mapping[str, Path]) -> list[str]:
        """Return a line for each of these paths, given with ours, where the host has written."""
        found, _ = self.hosts.beside(partial(self._agent.written_at, list(paths), self.begun_ns))
        lines = []
        for here, (there, entries) in {paths[p]: (p, some) for p, some in found.items()}.items():
            # On a shared disk, this host has the same files.
            if files := [
                path or here.name
                for path, entry in entries.items()
                if (is_plain(path) or not path)
                and not is_same(entry, entry_at((here / path).parent, (here / path).name))
            ]:
                (real,), _ = self.hosts.beside(partial(self._agent.real_paths, [there]))
                command = refusals.rsync_command(here, self.name, real, is_back=True)
                lines.append(
                    f"{self.name} has written {shorten(files)} in its own {there}, so that has not "
                    f"come back: get it with {command}"
                )
        return lines
