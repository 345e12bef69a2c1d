"""The launcher's side: give each host the working folder, and bring back what the run wrote."""

from __future__ import annotations

import os
import tempfile
import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError, shorten
from arignote.launch.hosts import Host
from arignote.ssh.files import checkpoints, refusals
from arignote.ssh.files.aside import Aside
from arignote.ssh.files.copies import Copies
from arignote.ssh.files.listing import OURS
from arignote.ssh.files.tree import Scan, Tree
from arignote.ssh.hosts import Hosts
from arignote.ssh.link import Link
from arignote.ssh.screen import Screen
from arignote.ssh.sync.launcher import Sync
from arignote.ssh.sync.placeholders import repair

_MOST_NAMED = 20


class Folders:
    """The working folder of each host: the user's own, a mirror, or that with the same path.

    Args:
        most_gb: the size up to which we copy the folder; with 0, there are no mirrors.
    """

    def __init__(self, hosts: Hosts, screen: Screen, most_gb: float) -> None:
        self._hosts, self._screen, self._most_gb = hosts, screen, most_gb
        self.root = Path.cwd()
        self.paths: dict[str, str] = {}
        """The working folder of each host."""
        self.unreturned: set[str] = set()
        """The hosts whose files have not come back since the workers have last started."""
        self._sharing: list[str] = []
        self._run = uuid.uuid4().hex
        self._copies = Copies(hosts, screen, self.root, [], self._run)
        self._sync: Sync | None = None
        self._entered: dict[str, Link] = {}
        self._saves: set[Path] = set()
        self._begun_at = 0.0

    @property
    def mirrored(self) -> Sequence[str]:
        """The hosts that work in a mirror."""
        return self._copies.names

    def choose(self, words: Sequence[str]) -> None:
        """Find the hosts that need a mirror; raise a UserError if they cannot have one."""
        with ExitStack() as stack:
            # A folder with the same path may be another one, even if it has the same files.
            token = problem = ""
            try:
                if any(link.is_remote for link in self._hosts.links):
                    file = tempfile.NamedTemporaryFile(dir=self.root, prefix=f"{OURS}-")  # noqa: SIM115
                    token = stack.enter_context(file).name
            except OSError as error:
                problem = str(error.strerror)
            sees = self._hosts.each(lambda one: not one.is_remote or one.call("exists", path=token))
        self._sharing = [name for name in sees if sees[name]]
        others = [name for name in sees if not sees[name]]
        if others and not self._most_gb:
            self._screen.say(f"no files are copied to or from {shorten(others)}, as you have asked")
        elif problem:
            raise UserError(
                f"{self.root} cannot take the files that come back from {others[0]} ({problem}): "
                f"run in a folder that you can write to; {refusals.NO_COPY}"
            )
        elif others:
            refusals.check_folder(self.root, words, others[0])
            self._copies = Copies(self._hosts, self._screen, self.root, others, self._run)
            self._hosts.add_helper()

    def enter(self) -> None:
        """Let each new agent enter its folder."""
        self._hosts.each(self._enter)

    def send(self, *, is_first: bool) -> None:
        """Make all mirrors equal to the user's folder."""
        if not self.mirrored:
            return

        def listed(scan: Scan) -> Tree:
            repair(self.root)
            if is_first:
                return refusals.list_within(scan, self._most_gb, self.mirrored[0])
            return dict(scan.folders())

        self._copies.compare(listed, has_own_caches=bool(self._sharing))
        if is_first:
            self._remark_on_copy()
        self._copies.send()

    def begin(self, placed: Sequence[Host]) -> None:
        """The workers are about to start on these hosts."""
        self._hosts.poll()
        self._saves.clear()
        self._begun_at = time.time()
        self.unreturned = set(self.mirrored)
        if self.mirrored:
            self._sync = Sync(self._hosts, self._screen, placed, self._copies, self.paths)
            self._sync.begin()

    def setup_for(self, name: str) -> dict[str, Any] | None:
        """Return what a host's workers need to reach their agent; None if they need none."""
        return self._sync.setups.get(name) if self._sync else None

    def note_save(self, host: str, fields: Mapping[str, Any]) -> None:
        """Take note of a checkpoint that the Trainer has begun."""
        if (path := Path(fields["path"])).is_relative_to(self.paths[host]):
            if host in self.mirrored or host in self._sharing:
                self._saves.add(self.root / path.relative_to(self.paths[host]))
        elif not self._hosts.by_name[host].is_remote:
            self._saves.add(path)

    def name_missing_files(self) -> None:
        """After a worker has failed, name the files that its host did not have."""
        if self._sync is not None:
            self._sync.name_missing_files()

    def bring_back(self, *, may_be_torn: bool, is_last: bool) -> None:
        """Bring what the run has written on the hosts that still answer into the user's folder.

        Raises:
            LostHostError: a host is lost, and this is not the last try.
        """
        if self._sync is None:
            return
        links = self._hosts.by_name
        names = [n for n in self.mirrored if links[n].is_open and self._entered.get(n) is links[n]]
        saves = self._hosts.each(lambda link: link.call("saves", original=str(self.root)), names)
        for name, paths in saves.items():
            for path in paths:
                self.note_save(name, {"path": path})
        self.unreturned -= self._sync.end(names, may_be_torn=may_be_torn, is_last=is_last)
        self._sync = None
        checkpoints.remove_remains(one for one in self._saves if one.is_relative_to(self.root))

    def move_half_written(self, workers: int) -> None:
        """Move the checkpoints that the Trainer has not finished out of the script's sight."""
        elsewhere = self._hosts.by_name.keys() - self._sharing
        returned = set(self.mirrored) - self.unreturned
        found: list[Path] = []
        for save in sorted(self._saves):
            lacks_parts = elsewhere - returned if save.is_relative_to(self.root) else elsewhere
            found += checkpoints.half_written([save], 0 if lacks_parts else workers, self._begun_at)
        for path in found:
            top = self.root if path.is_relative_to(self.root) else path.parent
            kept = Aside(top / OURS / "aside").keep(path, str(path.relative_to(top)))
            self._screen.say(
                f"the Trainer has left {os.path.relpath(path)} half written; it is now in "
                f"{os.path.relpath(kept.parent)}"
            )

    def _remark_on_copy(self) -> None:
        self._screen.remark(
            f"this folder is copied to {shorten(self.mirrored)}, and what the run writes in it "
            "comes back; paths outside it are not copied"
        )
        if left_out := sorted(self._copies.left_out.items()):
            more = len(left_out) - _MOST_NAMED
            self._screen.remark(
                "the copy leaves out "
                + ", ".join(f"{path} ({why})" for path, why in left_out[:_MOST_NAMED])
                + (f" and {more:,} more" if more > 0 else "")
                + "; if the script needs one, let it read a path outside this folder"
            )

    def _enter(self, link: Link) -> None:
        name = link.name
        if self._entered.get(name) is link:
            return
        if name in self.mirrored:
            self._copies.open(link)
            self.paths[name] = self._copies.paths[name]
        elif link.call("exists", path=str(self.root)):
            self.paths[name] = str(self.root)
        else:
            raise UserError(
                f"{name} has no folder {self.root}: create it there, or leave out launch.copy_gb=0"
            )
        link.call("enter", path=self.paths[name])
        self._entered[name] = link
