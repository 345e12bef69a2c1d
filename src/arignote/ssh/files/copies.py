"""The launcher's side of the mirrors of one folder: open them, and send what has changed."""

from __future__ import annotations

import base64
import hashlib
import platform
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError, quantity, shorten
from arignote.ssh.files import caches, refusals, tree
from arignote.ssh.files.listing import parent_of, why_it_stays
from arignote.ssh.files.transfer import carry
from arignote.ssh.files.tree import Scan, Tree
from arignote.ssh.hosts import Hosts
from arignote.ssh.link import Link
from arignote.ssh.screen import Screen


class Copies:
    """The mirrors of the folder `root` on the hosts with these `names`.

    Attributes:
        paths: where each of these hosts has its mirror.
        tree: the listing of the folder at the last `compare`.
        left_out: the paths that must not travel, each with the reason.
    """

    def __init__(
        self, hosts: Hosts, screen: Screen, root: Path, names: Sequence[str], run: str
    ) -> None:
        self._hosts, self._screen, self._run = hosts, screen, run
        self.root, self.names = root, names
        self.paths: dict[str, str] = {}
        self.tree: Tree = {}
        self.left_out: dict[str, str] = {}
        self._numbers: dict[str, int] = {}
        self._files: dict[str, dict[str, int]] = {}
        """The sizes of the files that each host needs."""
        self._withheld: dict[str, list[str]] = {}

    def open(self, link: Link) -> None:
        """Let a new agent lock its mirror."""
        # Hosts that share a home folder, and launchers on several machines, get their own.
        digest = hashlib.sha256(ascii([platform.node(), str(self.root), link.name]).encode())
        self._numbers[link.name], self.paths[link.name] = link.call(
            "open_mirror",
            original=str(self.root),
            name=digest.hexdigest()[:10],
            run=self._run,
            number=self._numbers.get(link.name),
        )

    def compare(self, listed: Callable[[Scan], Tree], *, has_own_caches: bool) -> None:
        """Find out what the mirrors lack, and remove from them what the folder no longer has.

        Args:
            listed: returns the tree of a scan, or raises a UserError if it is too large.
            has_own_caches: whether workers use the folder itself, and so fill its caches.
        """
        scan = Scan(self.root, is_filtered=True)
        self.tree, found = self._hosts.beside(
            lambda: listed(scan), lambda link: self._call(link, "scan"), self.names
        )
        self.left_out = scan.left_out
        digests = {folder: tree.digest(packed) for folder, packed in self.tree.items()}

        def prepare(link: Link) -> str:
            differing = filter(self.tree.__contains__, self._call(link, "compare", digests=digests))
            folders = {one: base64.b64encode(self.tree[one]).decode() for one in differing}
            outdated = caches.outdated(self.root, **found[link.name]) if has_own_caches else []
            answer = self._call(link, "prepare", folders=folders, outdated=outdated)
            self._choose_files(link.name, answer["files"])
            kept = quantity(answer["kept"], "file")
            return answer["aside"] and (
                f"an earlier run has not brought back {kept} from {link.name}; "
                f"see {link.name}:{answer['aside']}"
            )

        for line in filter(None, self._hosts.each(prepare, self.names).values()):
            self._screen.say(line)

    def send(self) -> None:
        """Send the files that `compare` has found."""
        if names := [name for name in self.names if self._files[name]]:
            size = sum(sum(self._files[name].values()) for name in names)
            count = quantity(len({path for name in names for path in self._files[name]}), "file")
            with self._screen.progress(f"sending {count} to {shorten(names)}", size) as advance:
                self._hosts.each(lambda link: self._carry(link, advance), names)
        self._hosts.each(
            lambda link: self._call(link, "commit", withheld=self._withheld[link.name]), self.names
        )
        self._files.clear()

    def _choose_files(self, name: str, asked: Sequence[str]) -> None:
        """A host only gets files of the tree. Only now do we read them, to look for keys."""
        entries = tree.unpacked(self.tree, set(map(parent_of, asked)))
        self._files[name], self._withheld[name] = {}, []
        for path in filter(entries.__contains__, asked):
            if why := why_it_stays(self.root, path, entries[path]):
                self.left_out[path] = why
                self._withheld[name].append(path)
            else:
                self._files[name][path] = entries[path].size

    def _carry(self, link: Link, advance: Callable[[int], None]) -> None:
        if (program := next(filter(shutil.which, link.facts.programs), None)) is None:
            raise UserError(
                f"this host and {link.name} have neither rsync nor tar in common: run `sudo "
                f"apt install rsync` on both; {refusals.NO_COPY}"
            )
        files = list(self._files[link.name])
        carry(link, program, files, self.root, self.paths[link.name], advance)

    def _call(self, link: Link, method: str, **fields: object) -> Any:
        return link.call("mirror", original=str(self.root), method=method, fields=fields)
