"""The launcher's side: give each host the working folder, and bring back what the run wrote."""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Any

from arignote.base.errors import UserError, quantity, shorten
from arignote.ssh.files import checkpoints, refusals, returning
from arignote.ssh.files.aside import Aside
from arignote.ssh.files.listing import (
    OURS,
    Listing,
    Type,
    changed,
    is_gone,
    listing_in,
    walk,
)
from arignote.ssh.files.merge import Changes, Plan, merge
from arignote.ssh.files.transfer import carry
from arignote.ssh.hosts import Hosts
from arignote.ssh.link import Link
from arignote.ssh.screen import Screen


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
        self.mirrored: list[str] = []
        self.unreturned: set[str] = set()
        """The hosts whose files have not come back since the workers have last started."""
        self._sharing: list[str] = []
        self._numbers: dict[str, int] = {}
        self._entered: dict[str, Link] = {}
        self._run = uuid.uuid4().hex
        self._base: Listing = {}
        """The user's folder as the mirrors have got it."""
        self._removed_at: dict[str, dict[str, float]] = defaultdict(dict)
        self._saves: set[Path] = set()
        self._begun_at = 0.0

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
            self.mirrored, left_out = others, dict[str, str]()
            refusals.check_folder(self.root, words, others[0])
            self._base = refusals.list_within(self.root, self._most_gb, others[0], left_out)
            self._screen.remark(
                f"this folder is copied to {shorten(others)}, and what the run writes in it comes "
                "back; paths outside it are not copied"
            )
            if left_out:
                self._screen.remark(
                    "the copy leaves out "
                    + ", ".join(f"{path} ({left_out[path]})" for path in list(left_out)[:20])
                    + (f" and {len(left_out) - 20:,} more" if len(left_out) > 20 else "")
                    + "; if the script needs one, let it read a path outside this folder"
                )

    def enter(self) -> None:
        """Let each new agent enter its folder."""
        self._hosts.each(self._enter)

    def send(self, *, is_first: bool) -> None:
        """Make all mirrors equal to the user's folder."""
        if not self.mirrored:
            return
        if not is_first:
            self._base = dict(walk(self.root, {}))
        answers = self._hosts.each(
            lambda link: link.call("prepare_mirror", wanted=self._base), self.mirrored
        )
        for name, answer in answers.items():
            if answer["kept"]:
                self._screen.say(
                    f"an earlier run has not brought back {quantity(answer['kept'], 'file')} from "
                    f"{name}; see {name}:{answer['aside']}"
                )
        files = {name: answer["files"] for name, answer in answers.items()}
        self._carry("sending", files, dict.fromkeys(files, self._base))
        self._hosts.each(lambda link: link.call("commit_mirror"), self.mirrored)

    def begin(self) -> None:
        """The workers start. What has been deleted so far was our own doing."""
        self._hosts.poll()
        self._removed_at.clear()
        self._saves.clear()
        self._begun_at = time.time()
        self.unreturned = set(self.mirrored)

    def note(self, host: str, event: str, fields: Mapping[str, Any]) -> None:
        """Take note of a deletion, or of a checkpoint that the Trainer has begun."""
        if event == "removed":
            self._removed_at[host] |= fields["paths"]
        elif (path := Path(fields["path"])).is_relative_to(self.paths[host]):
            if host in self.mirrored or host in self._sharing:
                self._saves.add(self.root / path.relative_to(self.paths[host]))
        elif not self._hosts.by_name[host].is_remote:
            self._saves.add(path)

    def bring_back(self, *, may_be_torn: bool) -> None:
        """Bring what the run has written on the hosts that still answer into the user's folder."""
        links = self._hosts.by_name
        names = [n for n in self.mirrored if links[n].is_open and self._entered.get(n) is links[n]]
        answers = self._hosts.each(lambda link: link.call("changes"), names)
        for name, answer in answers.items():
            for path in answer["saves"]:
                self.note(name, "saving", {"path": path})
        incomplete: set[str] = set()
        if any(answer["written"] or answer["deleted"] for answer in answers.values()):
            incomplete = self._merge(answers, may_be_torn=may_be_torn)
        self.unreturned -= set(names) - incomplete

    def _merge(self, answers: Mapping[str, Any], *, may_be_torn: bool) -> set[str]:
        """Return the hosts of which a file has not arrived."""
        names = list(answers)
        disks, here = self._disks(answers)
        plan = merge(list(disks.values()), list(disks).index(here))
        with self._incoming(names) as incoming:
            missing = self._fetch(plan, disks, incoming)
            arrived = [
                returning.Arrived(_as_name(name), one.written, incoming.get(name, self.root))
                for name, one in disks.items()
            ]
            aside = Aside(self.root / OURS / "aside")
            done = returning.apply(
                plan, arrived, list(disks).index(here), self._base, aside, may_be_torn=may_be_torn
            )

        def settle(link: Link) -> None:
            written, lacking = disks[link.name].written, missing.get(link.name, set())
            have = {path: entry for path, entry in written.items() if path not in lacking}
            link.call("settle", written=have, contested=done.conflicts)

        self._hosts.each(settle, names)
        for paths, what in (
            (done.conflicts, "two hosts, or a host and you, have written"),
            (done.deleted, "another host has deleted"),
            (done.replaced, "the workers have ended early, and another host has overwritten"),
        ):
            if paths:
                place = aside.folder.relative_to(self.root)
                self._screen.say(f"{what} {shorten(paths)}; what had to give way is in {place}")
        return {name for name in missing if missing[name]}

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

    def _enter(self, link: Link) -> None:
        name = link.name
        if self._entered.get(name) is link:
            return
        if name in self.mirrored:
            self._numbers[name], self.paths[name] = link.call(
                "open_mirror",
                name=self._key(name),
                folder=self.root.name,
                run=self._run,
                number=self._numbers.get(name),
            )
        elif link.call("exists", path=str(self.root)):
            link.call("enter", path=str(self.root))
            self.paths[name] = str(self.root)
        else:
            raise UserError(
                f"{name} has no folder {self.root}: create it there, or leave out launch.copy_gb=0"
            )
        if self.mirrored:
            link.call("watch_removals")
        self._entered[name] = link

    def _key(self, name: str) -> str:
        """Hosts that share a home folder, and launchers on several machines, get their own."""
        digest = hashlib.sha256(ascii([platform.node(), str(self.root), name]).encode())
        return digest.hexdigest()[:10]

    def _disks(self, answers: Mapping[str, Any]) -> tuple[dict[str, Changes], str]:
        """Return the changes of each disk, the first host's first, and the name of the user's."""
        clocks = self._hosts.each(
            lambda one: one.call("clock") - time.time(), self._hosts.answering
        )
        self._hosts.poll()

        def removals(names: Sequence[str], is_there: Callable[[str], bool]) -> dict[str, float]:
            times = ((p, at - clocks[n]) for n in names for p, at in self._removed_at[n].items())
            return {path: at for path, at in times if not is_there(path)}

        # What the copy has left out is not in `_base`, but it is no work of the run.
        now = dict(walk(self.root, {}))
        sharing = [name for name in self._sharing if name in clocks]
        removed = removals(sharing, lambda path: not is_gone(self.root / path))
        own = Changes(changed(now, self._base), (), removed)
        # If no worker uses the user's folder, its changes are the user's, and win.
        here = self._sharing[0] if self._sharing else "this host"
        disks = {} if self._sharing else {here: own}
        for name in self._hosts.by_name:
            if name == here:
                disks[name] = own
            elif answer := answers.get(name):
                if not all(map(_is_inside, [*answer["written"], *answer["deleted"]])):
                    raise UserError(f"{name} names files outside its folder: check that host")
                removed = removals([name], set(answer["present"]).__contains__)
                written = listing_in(answer["written"])
                disks[name] = Changes(written, answer["deleted"], removed, clocks[name])
        return disks, here

    @contextmanager
    def _incoming(self, names: Sequence[str]) -> Iterator[dict[str, Path]]:
        """Yield an empty folder for each host, from which files can be renamed into place."""
        # The lock of a mirror also covers these names, so we remove what a killed run has left.
        folders = {n: self.root / OURS / f"from-{self._key(n)}-{self._numbers[n]}" for n in names}
        try:
            for folder in folders.values():
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir(parents=True)
            yield folders
        finally:
            for folder in folders.values():
                shutil.rmtree(folder, ignore_errors=True)
            with suppress(OSError):
                (self.root / OURS).rmdir()

    def _fetch(
        self, plan: Plan, disks: Mapping[str, Changes], incoming: dict[str, Path]
    ) -> dict[str, set[str]]:
        """Return each host's files that have not arrived: tar skips those that it cannot read."""
        names, files = list(disks), defaultdict(list)
        for path, index in sorted([*plan.winners.items(), *plan.losers]):
            if (name := names[index]) not in incoming:
                continue
            entry, target = disks[name].written[path], incoming[name] / path
            target.parent.mkdir(parents=True, exist_ok=True)
            if entry.type == Type.FILE:
                files[name].append(path)
            elif entry.type == Type.LINK:
                target.symlink_to(entry.target)
            else:
                target.mkdir()
        self._carry("fetching", files, {name: disks[name].written for name in files}, incoming)
        return {n: {path for path in files[n] if is_gone(incoming[n] / path)} for n in files}

    def _carry(
        self,
        verb: str,
        files: Mapping[str, list[str]],
        listings: Mapping[str, Listing],
        incoming: Mapping[str, Path] | None = None,
    ) -> None:
        if not (names := [name for name in files if files[name]]):
            return
        size = sum(listings[name][path].size for name in names for path in files[name])
        count = quantity(len({path for name in names for path in files[name]}), "file")
        title = f"{verb} {count} {'from' if incoming else 'to'} {shorten(names)}"

        def one(link: Link) -> None:
            programs = filter(shutil.which, link.facts.programs)
            if (program := next(programs, None)) is None:
                raise UserError(
                    f"this host and {link.name} have neither rsync nor tar in common: run `sudo "
                    f"apt install rsync` on both; {refusals.NO_COPY}"
                )
            folder, basis = (incoming[link.name], self.root) if incoming else (self.root, None)
            carry(link, program, files[link.name], folder, advance, basis=basis)

        with self._screen.progress(title, size) as advance:
            self._hosts.each(one, names)


def _is_inside(path: str) -> bool:
    return not path.startswith("/") and ".." not in PurePosixPath(path).parts


def _as_name(host: str) -> str:
    return host.removeprefix("ssh://").replace("/", "_")
