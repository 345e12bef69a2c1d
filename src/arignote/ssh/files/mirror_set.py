"""Update a directory's mirrors (its cached copies on remote hosts) from the launcher."""

from __future__ import annotations

import hashlib
import platform
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from arignote.base.errors import UserError, quantity, shorten
from arignote.ssh.connection import AgentConnection
from arignote.ssh.console import Console
from arignote.ssh.disk import tree
from arignote.ssh.disk.listing import Listing, parent_of
from arignote.ssh.disk.original import Original
from arignote.ssh.disk.privacy import LEADS_OUTSIDE, why_kept_local
from arignote.ssh.disk.staging import digest_at
from arignote.ssh.disk.tree import Scan, Tree
from arignote.ssh.disk.watch import MOUNTED, Writes
from arignote.ssh.files import caches, refusals
from arignote.ssh.files.transfer import upload
from arignote.ssh.hosts import Hosts
from arignote.ssh.protocol.agent import MirrorName

NEW = "new"
Retarget = Callable[[Mapping[str, str]], Mapping[str, Mapping[str, str]]]
"""Maps the targets of symlinks that point outside the directory to each host's targets."""


class MirrorSet:
    """The mirrors (cached copies) of one local directory on the remote hosts in `names`.

    Args:
        title: a name that separates these mirrors from the mirrors of other paths in the same
            directory, across runs. All paths that do not exist yet share `NEW`.
        former: a path in the directory whose mirrors from release 0.8.0 or earlier are reused.

    Attributes:
        paths: the path of the mirror on each host.
        tree: the listing of the directory at the last `compare`.
        left_out: the paths that must not be sent, each with the reason.
        lazy: the checkpoints in the listing that are only downloaded on demand.
        is_mounted: whether another host writes to the directory directly, which inotify misses.
        listed: the scan that produced the listing.
        watch: tracks the changes since that scan began.
    """

    listed: Scan

    def __init__(
        self,
        hosts: Hosts,
        console: Console,
        original: Original,
        names: Sequence[str],
        run: str,
        title: str = "",
        former: Path | None = None,
    ) -> None:
        self._hosts, self._console, self._run = hosts, console, run
        self.original, self.root, self._key, self.names = (
            original,
            original.root,
            original.key,
            names,
        )
        self._title, self._former = title, former
        self.paths: dict[str, str] = {}
        self.tree: Tree = {}
        self.left_out: dict[str, str] = {}
        self.lazy: Listing = {}
        self.is_mounted = False
        self.watch: Writes | None = None
        self._numbers: dict[str, int] = {}
        self._files: dict[str, dict[str, int]] = {}
        """The sizes of the files that each host needs."""
        self._withheld: dict[str, list[str]] = {}

    def open(self, connection: AgentConnection) -> None:
        """Ask a newly connected host to lock its cached copy, and remember the copy's path."""
        name = connection.name
        former = name_for(self._former, name) if self._former else None
        self._numbers[name], self.paths[name] = connection.agent.mirrors.open(
            self._key,
            name_for(self.root, name, self._title),
            self._run,
            self._numbers.get(name),
            former,
        )

    def paths_on(self, names: Collection[str]) -> dict[str, str]:
        """Return the path of the cached copy on each of these hosts."""
        return {name: self.paths[name] for name in names}

    def watch_anew(self) -> Writes:
        """Start a new file watcher. Each directory must be added to it before it is scanned."""
        self.close()
        self.watch = Writes(
            self.root, MOUNTED if self.is_mounted else "", may_probe=self.original.scope.is_whole
        )
        return self.watch

    def close(self) -> None:
        """Stop watching the directory for changes."""
        if self.watch is not None:
            self.watch.close()

    def scan(self, listed: Callable[[], Tree]) -> list[str]:
        """Scan the directory on all hosts, and return the hosts that have unfetched results.

        Args:
            listed: returns the tree of `self.listed`, or raises a UserError if it is too large.
        """
        self.tree, self._found = self._hosts.beside(
            listed,
            lambda connection: connection.agent.mirrors.scan(self._key),
            self.names,
        )
        return [name for name in self.names if self._found[name].has_leftovers]

    def compare(
        self,
        *,
        has_own_caches: bool = False,
        retarget: Retarget | None = None,
        lazy: Collection[str] = (),
    ) -> None:
        """Find the files to upload to each host, and delete remote files that are gone locally.

        Args:
            has_own_caches: whether workers run in the original directory and fill its caches.
            lazy: the files that are only downloaded on demand.
        """
        used, whole, found = self.listed, self.tree, self._found
        targets = retarget(used.symlinks) if retarget else dict.fromkeys(self.names, used.symlinks)
        common = {p: to for p, to in used.symlinks.items() if all(p in t for t in targets.values())}
        self.tree = tree.retargeted(whole, used.symlinks, common)
        self.left_out = used.left_out | dict.fromkeys(used.symlinks.keys() - common, LEADS_OUTSIDE)

        def prepare(connection: AgentConnection) -> str:
            its = tree.retargeted(whole, used.symlinks, targets[connection.name])
            digests = {folder: tree.digest(packed) for folder, packed in its.items()}
            mirrors, scanned = connection.agent.mirrors, found[connection.name]
            differing = filter(its.__contains__, mirrors.compare(self._key, digests))
            folders = {folder: its[folder] for folder in differing}
            outdated = []
            if has_own_caches:
                outdated = caches.outdated(self.root, scanned.cache_paths, scanned.idle_seconds)
            answer = mirrors.prepare(self._key, folders, outdated, list(lazy))
            self._choose_files(connection.name, answer.files, answer.doubtful)
            return answer.aside and (
                f"an earlier run left {quantity(answer.kept, 'file')} on {connection.name} that it "
                f"did not copy back. See {connection.name}:{answer.aside} for a backup of that "
                "output."
            )

        for line in filter(None, self._hosts.each(prepare, self.names).values()):
            self._console.say(line)

    def send(self, outside: str = "") -> None:
        """Upload the files that `compare` selected. See `send_files` for `outside`."""
        # Iterate over `names`, so that the message does not depend on which host answered first.
        if files := {name: some for name in self.names if (some := self._files.get(name))}:
            send_files(self._hosts, self._console, self.root, files, self.paths, outside)
        self._hosts.each(
            lambda connection: connection.agent.mirrors.commit(
                self._key, self._withheld[connection.name]
            ),
            self.names,
        )
        self._files.clear()

    def _choose_files(self, name: str, asked: Sequence[str], doubtful: Mapping[str, str]) -> None:
        """Select which of a host's requested files to upload.

        Files are skipped if they are unchanged, private, or not part of the local listing.
        """
        asked = [*asked, *doubtful]
        entries = tree.unpacked(self.tree, set(map(parent_of, asked)))
        self._files[name], self._withheld[name] = {}, []
        for path in filter(entries.__contains__, asked):
            if why := why_kept_local(self.root, path, entries[path]):
                self.left_out[path] = why
                self._withheld[name].append(path)
            elif not doubtful.get(path) or doubtful[path] != digest_at(self.root / path):
                self._files[name][path] = entries[path].size


def name_for(folder: Path, host: str, title: str = "") -> MirrorName:
    """Return the name of a directory's cached copy on `host`. See `MirrorSet` for `title`."""
    # Hosts that share a home directory, and launchers on different machines, get separate mirrors.
    words = [platform.node(), str(folder), host, *filter(None, [title])]
    digest = hashlib.sha256(ascii(words).encode()).hexdigest()[:10]
    return MirrorName(digest, folder.name or "top", is_pooled=title == NEW)


def send_files(
    hosts: Hosts,
    console: Console,
    root: Path,
    files: Mapping[str, Mapping[str, int]],
    folders: Mapping[str, str],
    outside: str,
) -> None:
    """Upload files from `root` to each host's directory in `folders`, and show the progress.

    Args:
        outside: a description of what is sent, or an empty string for the working directory.
    """
    sizes = {name: sum(some.values()) for name, some in files.items()}
    count = quantity(len({path for some in files.values() for path in some}), "file")
    what, way = outside or f"{count} from the working directory", f"to {shorten(list(files))}"

    def send(connection: AgentConnection) -> None:
        if (program := next(filter(shutil.which, connection.facts.programs), None)) is None:
            raise UserError(
                f"cannot copy files to {connection.name}, because neither rsync nor tar is "
                "installed on both hosts. Run `sudo apt install rsync` locally and on "
                f"{connection.name}. {refusals.NO_COPY}"
            )
        paths, there = list(files[connection.name]), folders[connection.name]
        upload(connection, program, paths, root, there, advance, follows_symlinks=bool(outside))

    with console.progress(f"sending {what} {way}", sum(sizes.values())) as advance:
        hosts.each(send, files)
    console.note_transfer(what, way, sum(sizes.values()))
