"""The launcher's side: give each host the working folder, and bring back what the run wrote."""

from __future__ import annotations

import math
import os
import tempfile
import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import ArignoteError, UserError, shorten
from arignote.launch.hosts import Host
from arignote.ssh.connection import AgentConnection, LostHostError
from arignote.ssh.console import Console
from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.listing import OURS, Listing
from arignote.ssh.disk.old_placeholders import repair
from arignote.ssh.disk.tree import Scan, Tree
from arignote.ssh.files import checkpoints, missing, refusals, shards
from arignote.ssh.files.external_paths import ExternalPaths
from arignote.ssh.files.hub_copies import HubCopies
from arignote.ssh.files.mirror_set import MirrorSet
from arignote.ssh.files.path_names import PathNames
from arignote.ssh.host import command
from arignote.ssh.hosts import Hosts
from arignote.ssh.job import Job, moved
from arignote.ssh.sync.final_merge import FinalMerge
from arignote.ssh.sync.notices import MOUNTED
from arignote.ssh.sync.recovery import recover
from arignote.ssh.sync.scanner import Scanner
from arignote.ssh.sync.session import Session
from arignote.ssh.sync.watch import Writes

_MOST_NAMED = 20
_LAST_LINES = 4
_MOST_ERROR_BYTES = 8192


class Folders:
    """The working folder of each host: the user's own, a mirror, or that with the same path."""

    def __init__(self, hosts: Hosts, console: Console, job: Job) -> None:
        self._hosts, self._console, self._job = hosts, console, job
        self._most_gb = job.settings.copy_gb
        self.root = Path.cwd()
        self.paths: dict[str, str] = {}
        """The working folder of each host."""
        self.unreturned: set[str] = set()
        """The hosts whose files have not come back since the workers have last started."""
        self.has_external_left = False
        """Whether files have stayed in a copy of a path outside the working folder."""
        self._sharing: list[str] = []
        self._run = uuid.uuid4().hex
        self._copies = MirrorSet(hosts, console, self.root, [], self._run)
        self._external = self._external_for([])
        self._hub = HubCopies(hosts, console, job.words, self._variables_for, self._most_gb)
        self._errors: dict[str, bytes] = {}
        """The end of what the workers of each host have printed to stderr."""
        self._session: Session | None = None
        self._watch: Writes | None = None
        self._lazy: Listing = {}
        self._hard_linked: set[str] = set()
        self._entered: dict[str, AgentConnection] = {}
        self._saves: set[Path] = set()
        self._begun_at = 0.0

    @property
    def mirrored(self) -> Sequence[str]:
        """The hosts that work in a mirror."""
        return self._copies.names

    @property
    def remarked(self) -> list[Path]:
        """The outside paths of which a line has said that they are missing or differ."""
        return [*self._external.remarked, *map(Path, self._external.left_out())]

    @property
    def _remote(self) -> list[str]:
        return [connection.name for connection in self._hosts.connections if connection.is_remote]

    def path_names(self) -> dict[str, PathNames]:
        """Return how each other host names the user's paths."""
        connections = self._hosts.by_name
        return {
            name: PathNames(
                self.root, self.paths[name], connections[name].facts.home, self._originals(name)
            )
            for name in self._remote
        }

    def choose(self) -> None:
        """Find the hosts that need a mirror; raise a UserError if they cannot have one."""
        with ExitStack() as stack:
            # A folder with the same path may be another one, even if it has the same files.
            token = problem = ""
            try:
                if any(connection.is_remote for connection in self._hosts.connections):
                    file = tempfile.NamedTemporaryFile(dir=self.root, prefix=f"{OURS}-")  # noqa: SIM115
                    token = stack.enter_context(file).name
            except OSError as error:
                problem = str(error.strerror)
            sees = self._hosts.each(
                lambda connection: not connection.is_remote or connection.agent.host.exists(token)
            )
        self._sharing = [name for name in sees if sees[name]]
        others = [name for name in sees if not sees[name]]
        if others and not self._most_gb:
            self._console.say(
                f"no files are copied to or from {shorten(others)}, as you have asked"
            )
        elif problem:
            raise UserError(
                f"{self.root} cannot take the files that come back from {others[0]} ({problem}): "
                f"run in a folder that you can write to; {refusals.NO_COPY}"
            )
        elif others:
            refusals.check_folder(self.root, others[0])
            self._copies = MirrorSet(self._hosts, self._console, self.root, others, self._run)
            self._external = self._external_for(others)
        if self._job.copies:
            # A host that mounts the working folder may still lack these paths.
            self._external = self._external_for(self._remote)

    def enter(self) -> None:
        """Let each new agent enter its folder."""
        self._hosts.each(self._enter)

    def send(self, *, is_first: bool) -> None:
        """Make all mirrors equal to the user's folder, and to what it needs from outside."""
        plain = [name for name in self._remote if name not in self._external.names]
        if is_first and plain:
            for line in missing.about_arguments(self._hosts, plain, self.root, self._job.words[1:]):
                self._console.remark(line)
        repair(self.root)
        if not self.mirrored:
            shards.check(self.root)
            self._external.compare({})
            self._send_external(is_first=is_first)
            return
        if names := self._scan(is_first=is_first):
            self._console.summarize("copied")
            if left := sorted(set(names) - recover(self._hosts, self._console, self.root, names)):
                raise UserError(
                    f"an interrupted run has left files in {left[0]}:{self.paths[left[0]]} that "
                    "cannot come back: copy or delete them yourself, and start again"
                )
            self._console.summarize("brought back")
            self._note_saves_on(names)
            self.move_half_written(0)
            self._scan(is_first=is_first)
        shards.check(self.root)
        self._copies.compare(
            has_own_caches=bool(self._sharing),
            retarget=self._external.compare,
            # A shell asks for no file.
            lazy=() if command.is_shell_script(self._job.words) else self._lazy,
        )
        self._copies.send()
        self._send_external(is_first=is_first)
        self._hub.send(self.mirrored)

    def words_for(self, name: str) -> Sequence[str]:
        """Return the script and its arguments, with the paths that hold on this host."""
        if name in self._external.names:
            return self._external.words_for(name, self.paths[name])
        return self._job.words

    def begin(self, placed: Sequence[Host]) -> None:
        """The workers are about to start on these hosts."""
        self._hosts.poll()
        self._saves.clear()
        self._errors.clear()
        self._begun_at = time.time()
        self.unreturned = set(self.mirrored)
        if self._watch is None:
            return
        home = next((host.name for host in placed if host.name not in self.mirrored), "this host")
        ranks: dict[str, list[int]] = {name: [] for name in (home, *self.mirrored)}
        for rank, name in enumerate(host.name for host in placed for _ in range(host.slots)):
            ranks[name if name in self.mirrored else home].append(rank)
        self._session = Session(self._hosts, Scanner(self._watch, self._copies.tree), ranks)
        self._session.serve_workers(
            {host.name: self.paths[host.name] for host in placed},
            {name: self._originals(name) for name in self._remote},
            self._lazy,
            self._hard_linked,
        )

    def setup_for(self, name: str) -> dict[str, Any] | None:
        """Return what a host's workers need to reach their agent; None if they need none."""
        if not self._remote:
            return None
        if self._session is not None:
            setup = self._session.setups.get(name)
        else:
            # All hosts must list the copied folders in one order.
            copied = {
                here: here for host in self._remote for here in self._originals(host).values()
            }
            setup = {"address": "", "root": self.paths[name], "aliases": [], "begun_ns": 0}
            setup["originals"] = copied | self._originals(name)
        return setup and setup | {"redirects": self._redirects(name)}

    def note_save(self, host: str, fields: Mapping[str, Any]) -> None:
        """Take note of a checkpoint that the Trainer has begun."""
        if (path := Path(fields["path"])).is_relative_to(self.paths[host]):
            if host in self.mirrored or host in self._sharing:
                self._saves.add(self.root / path.relative_to(self.paths[host]))
        elif not self._hosts.by_name[host].is_remote:
            self._saves.add(path)

    def note_error(self, host: str, data: bytes) -> None:
        """Take note of what a worker has printed to stderr."""
        self._errors[host] = (self._errors.get(host, b"") + data)[-_MOST_ERROR_BYTES:]

    def advice_for(self, host: str, message: str) -> str:
        """Return the advice for a worker that has failed for the lack of what we never copy."""
        error = self._errors.get(host, b"").decode(errors="replace") + message
        # Many programs ask git at their start, and go on without its answer.
        last_lines = "\n".join(error.splitlines()[-_LAST_LINES:])
        advice = host in self.mirrored and missing.about_git(host, last_lines, self.root)
        advice = advice or (host in self._remote and missing.about_token(host, error))
        return advice or missing.about_kernels(host, error)

    def name_missing_files(self, host: str, message: str) -> None:
        """After a worker has failed, name the files that its host did not have."""
        if self._session is None:
            return
        error = self._errors.get(host, b"").decode(errors="replace") + message
        with suppress(ArignoteError):
            lazy = (
                self._hosts.by_name[host].agent.mirrors.placeholders()
                if host in self.mirrored
                else []
            )
            if paths := [path for path in lazy if Path(path).name in error]:
                self._console.say(
                    f"{host} had not fetched {shorten(paths)} yet; if compiled code has missed "
                    "one of these files, call os.path.exists on it first"
                )
        if missed := list(self._session.notices.missed):
            self._console.say(
                f"a worker has missed {shorten(missed)}, which another host has in a cache or as a "
                "secret: let each host write its own, or use another name"
            )

    def bring_back(self, *, has_succeeded: bool, is_last: bool) -> None:
        """Bring what the run has written on the hosts that still answer into the user's folder.

        Raises:
            LostHostError: a host is lost, and this is not the last try.
        """
        if self._session is not None:
            with closing(self._session) as session:
                self._session = None
                merge = FinalMerge(session, self._hosts, self._console)
                merge.hear_mirrors(has_succeeded=has_succeeded)
                self.unreturned -= merge.run(has_succeeded=has_succeeded)
        connections = self._hosts.by_name
        names = [
            n
            for n in self.mirrored
            if connections[n].is_open and self._entered.get(n) is connections[n]
        ]
        self._hosts.each(lambda connection: connection.agent.mirrors.end_service(), names)
        self._hosts.poll()
        if not is_last and (lost := [name for name in self.mirrored if name not in names]):
            raise LostHostError(connections[lost[0]].why_closed)
        if not is_last and self.unreturned:
            self.unreturned -= recover(
                self._hosts, self._console, self.root, sorted(self.unreturned)
            )
        self._note_saves_on(names)
        names += [
            n for n in self._external.names if n not in self.mirrored and connections[n].is_open
        ]
        self.has_external_left = bool(self._external.bring_back(names, is_last=is_last))

    def close(self) -> None:
        """Stop following the user's folder."""
        if self._session is not None:
            self._session.close()
        if self._watch is not None:
            self._watch.close()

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
            self._console.say(
                f"the Trainer has left {os.path.relpath(path)} half written; it is now in "
                f"{os.path.relpath(kept.parent)}"
            )

    def _scan(self, *, is_first: bool) -> list[str]:
        """List the user's folder and the mirrors; return the hosts that have leftovers."""
        self.close()
        is_mounted = any(self._hosts.by_name[name].is_remote for name in self._sharing)
        self._watch = Writes(self.root, MOUNTED if is_mounted else "")
        scan = Scan(self.root, is_filtered=True, keeps_symlinks=True)
        # Each folder is watched before it is listed, so no edit falls between the two.
        scan.before_reading, self._hard_linked = self._watch.follow, scan.hard_linked

        def listed(scan: Scan) -> Tree:
            most_gb = self._most_gb if is_first else math.inf
            found, self._lazy = refusals.list_within(scan, most_gb, self.mirrored[0])
            return found

        return self._copies.scan(listed, scan)

    def _note_saves_on(self, names: Sequence[str]) -> None:
        saves = self._hosts.each(
            lambda connection: connection.agent.mirrors.begun_saves(str(self.root)), names
        )
        for name, paths in saves.items():
            for path in paths:
                self.note_save(name, {"path": path})

    def _external_for(self, names: Sequence[str]) -> ExternalPaths:
        words = self._job.words
        return ExternalPaths(
            self._hosts,
            self._console,
            self.root,
            words,
            names,
            self._run,
            self._most_gb,
            self._job.copies,
        )

    def _originals(self, name: str) -> dict[str, str]:
        return self._external.originals(name) if name in self._external.names else {}

    def _redirects(self, name: str) -> dict[str, str]:
        if name not in self._external.names:
            return {}
        return self._external.redirects(name, self.path_names()[name])

    def _send_external(self, *, is_first: bool) -> None:
        if is_first:
            self._name_left_out()
        self._external.send()
        self._hosts.each(
            lambda connection: connection.agent.host.add_usual_names(
                self._redirects(connection.name)
            ),
            self._external.names if self._job.copies else (),
        )

    def _variables_for(self, name: str) -> dict[str, dict[str, str]]:
        given = {"offered": self._job.offered(), "variables": self._job.required(1, is_remote=True)}
        return {key: moved(some, str(self.root), self.paths[name]) for key, some in given.items()}

    def _name_left_out(self) -> None:
        if left_out := sorted((self._copies.left_out | self._external.left_out()).items()):
            more = len(left_out) - _MOST_NAMED
            self._console.remark(
                "the copy leaves out "
                + ", ".join(f"{path} ({why})" for path, why in left_out[:_MOST_NAMED])
                + (f" and {more:,} more" if more > 0 else "")
                + "; if the script needs one, put it outside this folder on each host"
            )

    def _enter(self, connection: AgentConnection) -> None:
        name = connection.name
        if self._entered.get(name) is connection:
            return
        if name in self._external.names:
            self._external.open(connection)
        if name in self.mirrored:
            self._copies.open(connection)
            self.paths[name] = self._copies.paths[name]
        elif connection.agent.host.exists(str(self.root)):
            self.paths[name] = str(self.root)
        else:
            raise UserError(
                f"{name} has no folder {self.root}: create it there, or leave out launch.copy_gb=0"
            )
        connection.agent.host.enter(self.paths[name])
        self._entered[name] = connection
