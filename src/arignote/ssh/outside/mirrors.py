"""Manage the mirrors (cached remote copies) of a directory outside the working directory."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError, shorten
from arignote.ssh.console import Console
from arignote.ssh.disk.listing import changed, is_log
from arignote.ssh.disk.original import Original
from arignote.ssh.disk.tree import Tree, unpacked
from arignote.ssh.files.argument_paths import is_folder
from arignote.ssh.files.mirror_set import NEW, MirrorSet, name_for
from arignote.ssh.files.outside_roots import Measured, OutsideRoot, measure
from arignote.ssh.hosts import Hosts
from arignote.ssh.outside import new_paths
from arignote.ssh.sync.recovery import recover_all


class OutsideMirrors(MirrorSet):
    """The remote copies of one outside directory. No copy exists until `create` is called.

    Args:
        allows_lazy: whether checkpoints can be downloaded on demand (not for shell scripts).
    """

    def __init__(
        self,
        hosts: Hosts,
        console: Console,
        outside: OutsideRoot,
        key: str,
        run: str,
        most_gb: float,
        *,
        allows_lazy: bool,
    ) -> None:
        folder = (
            outside.whole if outside.whole in outside.paths and is_folder(outside.whole) else None
        )
        title = f"{folder.name}/" if folder else NEW if outside.is_new else ""
        original = Original(key, outside.root, outside.scope, Path.cwd())
        super().__init__(hosts, console, original, [], run, title, folder)
        self.outside, self._most_gb, self._allows_lazy = outside, most_gb, allows_lazy

    def measure(self, *, refuses: bool = True) -> Measured:
        """Scan the directory, measure its size and start watching it for changes."""
        watch = self.watch_anew()

        def follow(folder: str) -> None:
            # inotify reports a directory under only one path, so do not watch it via a symlink.
            if not scan.is_behind_symlink(folder[:-1]):
                watch.follow(folder)

        scan = self.listed = self.outside.scan(follow)
        measured = measure(scan, self._most_gb, allows_lazy=self._allows_lazy, refuses=refuses)
        self.lazy = measured.lazy
        return measured

    def create(self, names: list[str], found: Tree, folders: Mapping[str, str]) -> str:
        """Prepare copies on these hosts. Return an error message, or "" on success.

        Args:
            found: the directory tree that `measure` returned.
            folders: the working directory of each host.
        """
        self.names = names
        if others := [name for name in self._hosts.remote if name not in names]:
            folder = self.outside.whole if is_folder(self.outside.whole) else self.root
            self.is_mounted = bool(new_paths.hosts_sharing(self._hosts, others, folder))
        try:
            self._hosts.each(self.open, names)
            left = self.scan(lambda: found)
        except UserError as error:
            return str(error)
        if left:
            recover_all(self._hosts, self._console, self.original, self.paths_on(left))
        try:
            self.prepare(folders, lists=bool(left) or self.is_mounted)
        except UserError as error:
            return str(error)
        return ""

    def prepare(self, folders: Mapping[str, str], *, lists: bool = True) -> None:
        """Find the files that the remote copies need, rescanning first if `lists` is true."""

        def retarget(symlinks: Mapping[str, str]) -> dict[str, dict[str, str]]:
            return {name: dict.fromkeys(symlinks, folders[name]) for name in self.names}

        if lists:
            self.scan(lambda: self.measure(refuses=False).tree or {})
        self.compare(retarget=retarget, lazy=self.lazy)

    def setup_for(self, name: str, typed: Mapping[str, str]) -> dict[str, Any]:
        """Return the settings that a host's workers need to access this directory.

        These are the arguments of `worker.outside.Folder`. `typed` has additional path aliases.
        """
        outside, own = self.outside, self.paths.get(name, str(self.root))
        # A script may broadcast a host-specific path, so add aliases for all other hosts' paths.
        roots = {str(self.root), *self.paths.values()} - {own}
        paths = list(map(outside.relative, outside.paths))
        names = {str(Path(root, path)): path for root in roots for path in paths}
        names |= self._earlier_names() if len(paths) == 1 and not outside.is_new else {}
        scope = outside.scope.fields()
        return {"key": self._key, "root": own, "scope": scope, "names": {**names, **typed}}

    def _earlier_names(self) -> dict[str, str]:
        """Return the remote paths that earlier runs used, since a script may have saved them."""
        path, found = self.outside.whole, []
        for host, mirror in self.paths.items():
            for folder, title in [(path, ""), *((above, NEW) for above in path.parents)]:
                name = name_for(folder, host, title)
                work = Path(mirror).parents[2] / f"{name.digest}-1/work/{name.folder}"
                found.append(str(work / path.relative_to(folder)))
        return dict.fromkeys(found, self.outside.relative(path))

    def name_changes_behind_symlinks(self) -> None:
        """Warn about symlink targets that changed during the run, since they are not synced."""
        if not self.listed.followed:
            return
        scan = self.outside.scan()
        now, _ = self._hosts.beside(lambda: dict(scan.folders()))
        folders = [folder for folder, packed in self.tree.items() if now.get(folder) != packed]
        old = unpacked(self.tree, folders)
        if paths := [
            self.original.short_prefix + path
            for path in changed(unpacked(now, folders), old)
            if path in old and scan.is_behind_symlink(path) and not is_log(path)
        ]:
            self._console.say(
                f"{shorten(sorted(paths))} changed during the run, but changes behind a symlink "
                f"are not synced to {shorten(self.names)}. If the workers read these files, pass "
                "the symlink's target path instead of the symlink."
            )
