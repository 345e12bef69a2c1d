"""The launcher's side: give each host the user's folders, and bring back what the run wrote."""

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
from arignote.ssh.disk.listing import OURS, file_time_ns
from arignote.ssh.disk.old_placeholders import repair
from arignote.ssh.disk.original import Original
from arignote.ssh.disk.tree import Scan, Tree
from arignote.ssh.files import checkpoints, missing, refusals, shards
from arignote.ssh.files.hub_copies import HubCopies
from arignote.ssh.files.mirror_set import MirrorSet
from arignote.ssh.files.outside_paths import OutsidePaths
from arignote.ssh.files.path_names import PathNames
from arignote.ssh.files.run_notes import Noted, RunNote
from arignote.ssh.host import command
from arignote.ssh.hosts import Hosts
from arignote.ssh.job import Job, moved
from arignote.ssh.sync.interrupted import InterruptedRuns
from arignote.ssh.sync.recovery import recover, recover_all
from arignote.ssh.sync.sessions import Sessions
from arignote.ssh.worker.protocol import WORKING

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
        self._unreturned: set[tuple[str, str]] = set()
        """The key and the host of each mirror whose files have not come back yet."""
        self._sharing: list[str] = []
        self._run = uuid.uuid4().hex
        self._copies = MirrorSet(hosts, console, Original.of_working(self.root), [], self._run)
        self._note = RunNote(self.root, self._run)
        self._outside = self._outside_for([])
        self._hub = HubCopies(hosts, console, job.words, self._variables_for, self._most_gb)
        self._errors: dict[str, bytes] = {}
        """The end of what the workers of each host have printed to stderr."""
        self._sessions: Sessions | None = None
        self._setups: dict[str, dict[str, Any]] = {}
        self._ranks: dict[str, list[int]] = {}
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
        return [*self._outside.remarked, *map(Path, self._outside.left_out())]

    @property
    def unreturned(self) -> dict[str, list[str]]:
        """For each host, the mirrors whose files have not come back since the workers' start."""
        found: dict[str, list[str]] = {}
        for mirror in self._noted():
            found.setdefault(mirror.host, []).append(mirror.path)
        return found

    @property
    def _all_copies(self) -> list[MirrorSet]:
        return [copies for copies in (self._copies, *self._outside.copies) if copies.names]

    @property
    def _remote(self) -> list[str]:
        return [connection.name for connection in self._hosts.connections if connection.is_remote]

    def path_names(self) -> dict[str, PathNames]:
        """Return how each other host names the user's paths."""
        connections = self._hosts.by_name
        return {
            name: PathNames(
                self.root,
                self.paths[name],
                connections[name].facts.home,
                self._originals(name) | self._mirrors_on(name),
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
            self._copies.names = others
        earlier = InterruptedRuns(self._hosts, self._console, self.root)
        earlier.fetch()
        self._saves = earlier.saves
        self.move_half_written(0)
        # A host that mounts the working folder may still lack the paths of `--copy`.
        self._outside = self._outside_for(self._remote if self._job.copies else self.mirrored)

    def enter(self) -> None:
        """Let each new agent enter its folder."""
        self._hosts.each(self._enter)

    def send(self, *, is_first: bool) -> None:
        """Make all mirrors equal to the user's folder, and to what it needs from outside."""
        uncopied = [name for name in self._remote if name not in self._outside.names]
        if is_first and uncopied:
            for line in missing.about_arguments(
                self._hosts, uncopied, self.root, self._job.words[1:]
            ):
                self._console.remark(line)
        repair(self.root)
        if not self.mirrored:
            self._outside.compare({})
            shards.check(self.root)
            self._send_outside(is_first=is_first)
            return
        if names := self._scan(is_first=is_first):
            self._recover(self._copies, names)
            self._note_saves_on(names)
            self.move_half_written(0)
            self._scan(is_first=is_first)
        self._copies.compare(
            has_own_caches=bool(self._sharing),
            retarget=self._outside.compare,
            lazy=self._copies.lazy if self._outside.allows_lazy else (),
        )
        shards.check(self.root)
        self._copies.send()
        self._send_outside(is_first=is_first)
        self._hub.send(self.mirrored)

    def words_for(self, name: str) -> Sequence[str]:
        """Return the script and its arguments, with the paths that hold on this host."""
        if name in self._outside.names:
            return self._outside.words_for(name, self.paths[name])
        return self._job.words

    def begin(self, placed: Sequence[Host]) -> None:
        """The workers are about to start on these hosts."""
        self._hosts.poll()
        self._saves.clear()
        self._errors.clear()
        self._begun_at = time.time()
        if not (copies := self._all_copies):
            return
        self._ranks = {host.name: [] for host in placed}
        for rank, name in enumerate(host.name for host in placed for _ in range(host.slots)):
            self._ranks[name].append(rank)
        self._unreturned = {(some.original.key, name) for some in copies for name in some.names}
        self._note.begun_ns, self._note.workers = file_time_ns(), sum(host.slots for host in placed)
        self._note.save(self._noted())
        own = [path for name in self._remote for path in self._originals(name).values()]
        self._sessions = Sessions(self._hosts, copies, self._ranks, own, self._most_gb)
        self._setups = self._sessions.serve_workers(
            {name: self.paths[name] for name in self._ranks}
        )

    def setup_for(self, name: str) -> dict[str, Any] | None:
        """Return what a host's workers need to reach their agent; None if they need none."""
        if not self._remote:
            return None
        setup = {"address": "", "root": self.paths[name], "aliases": [], "begun_ns": 0}
        originals, redirects = self._originals(name), self._redirects(name)
        if self._sessions is None:
            # All hosts must list the folders that some have themselves in one order.
            own = (path for host in self._remote for path in self._originals(host).values())
            return setup | {
                "originals": {path: path for path in own} | originals,
                "redirects": redirects,
            }
        originals = {self.paths[name]: WORKING} | originals if self.mirrored else originals
        outside = self._outside.setup_for(name, self.path_names().get(name))
        return (
            setup
            | self._setups[name]
            | {"originals": originals, "redirects": redirects, "outside": outside}
        )

    def note_save(self, host: str, fields: Mapping[str, Any]) -> None:
        """Take note of a checkpoint that the Trainer has begun."""
        path = Path(fields["path"])
        for copies in self._all_copies:
            if host in copies.names and path.is_relative_to(copies.paths[host]):
                if copies.original.scope.covers(
                    str(within := path.relative_to(copies.paths[host]))
                ):
                    self._saves.add(copies.root / within)
                return
        if host not in self._remote or (host in self._sharing and path.is_relative_to(self.root)):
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
        if host in self._remote:
            names = self.path_names()[host]
            advice = (
                advice
                or missing.about_token(host, error)
                or missing.about_datasets(host, error, names)
            )
        return advice or missing.about_kernels(host, error)

    def missing_files(self, host: str, message: str) -> list[str]:
        """After a worker has failed, return lines about the files that its host did not have."""
        if self._sessions is None:
            return []
        error, lines = self._errors.get(host, b"").decode(errors="replace") + message, []
        with suppress(ArignoteError):
            lazy = (
                self._hosts.by_name[host].agent.mirrors.placeholders()
                if host in self._remote
                else []
            )
            if paths := [path for path in lazy if Path(path).name in error]:
                lines.append(
                    f"{host} had not fetched {shorten(paths)} yet; if compiled code has missed "
                    "one of these files, call os.path.exists on it first"
                )
        if missed := self._sessions.missed:
            lines.append(
                f"a worker has missed {shorten(missed)}, which another host has in a cache or as a "
                "secret: let each host write its own, or use another name"
            )
        return lines

    def bring_back(self, *, has_succeeded: bool, is_last: bool) -> None:
        """Bring what the run has written on the hosts that still answer into the user's folder.

        Raises:
            LostHostError: a host is lost, and this is not the last try.
        """
        if self._sessions is not None:
            with closing(self._sessions) as sessions:
                self._sessions = None
                self._unreturned -= sessions.merge(self._console, has_succeeded=has_succeeded)
            self._note.save(self._noted())
        connections = self._hosts.by_name
        with_mirrors = {name for copies in self._all_copies for name in copies.names}
        names = [
            n
            for n in with_mirrors
            if connections[n].is_open and self._entered.get(n) is connections[n]
        ]
        self._hosts.each(lambda connection: connection.agent.mirrors.end_services(), names)
        self._hosts.poll()
        if not is_last and (lost := sorted(with_mirrors.difference(names))):
            raise LostHostError(connections[lost[0]].why_closed)
        for copies in () if is_last else self._all_copies:
            key = copies.original.key
            if left := [name for name in copies.names if (key, name) in self._unreturned]:
                done = recover(self._hosts, self._console, copies.original, left)
                self._unreturned -= {(key, name) for name in done}
                self._note.save(self._noted())
        self._note_saves_on([name for name in names if name in self.mirrored])
        if is_last:
            self._outside.name_unshared_writes()

    def close(self) -> None:
        """Stop following the user's folders."""
        if self._sessions is not None:
            self._sessions.close()
        for copies in self._all_copies:
            copies.close()
        self._note.close()

    def move_half_written(self, workers: int) -> None:
        """Move the checkpoints that the Trainer has not finished out of the script's sight."""
        for save in sorted(self._saves):
            is_inside = save.is_relative_to(self.root)
            # The parts of the other hosts have not come here.
            here = set(self._sharing) if is_inside else self._hosts.by_name.keys() - self._remote
            copied = [copies for copies in self._all_copies if copies.original.covers(save)]
            for copies in copied:
                here |= {
                    n for n in copies.names if (copies.original.key, n) not in self._unreturned
                }
            parts = 0 if self._hosts.by_name.keys() - here else workers
            for path in checkpoints.half_written([save], parts, self._begun_at):
                # We create no folder of ours in an outside folder that we copy.
                top = self.root if is_inside or copied or self.mirrored else path.parent
                within = path.relative_to(top if path.is_relative_to(top) else path.anchor)
                kept = Aside(top / OURS / "aside").keep(path, str(within))
                self._console.say(
                    f"the Trainer has left {os.path.relpath(path)} half written; it is now in "
                    f"{os.path.relpath(kept.parent)}"
                )

    def _noted(self) -> list[Noted]:
        return [
            Noted(
                name,
                path,
                copies.original.prefix,
                copies.original.scope.fields(),
                self._ranks[name],
            )
            for copies in self._all_copies
            for name, path in sorted(copies.paths.items())
            if (copies.original.key, name) in self._unreturned
        ]

    def _recover(self, copies: MirrorSet, names: list[str]) -> None:
        paths = {name: copies.paths[name] for name in names}
        recover_all(self._hosts, self._console, copies.original, paths)

    def _scan(self, *, is_first: bool) -> list[str]:
        """List the user's folder and the mirrors; return the hosts that have leftovers."""
        self._copies.is_mounted = any(name in self._remote for name in self._sharing)
        scan = self._copies.listed = Scan(self.root, is_filtered=True, keeps_symlinks=True)
        scan.before_reading = self._copies.watch_anew().follow

        def listed() -> Tree:
            most_gb = self._most_gb if is_first else math.inf
            found, self._copies.lazy = refusals.list_within(scan, most_gb, self.mirrored[0])
            return found

        return self._copies.scan(listed)

    def _note_saves_on(self, names: Sequence[str]) -> None:
        saves = self._hosts.each(
            lambda connection: connection.agent.mirrors.begun_saves(WORKING), names
        )
        for name, paths in saves.items():
            for path in paths:
                self.note_save(name, {"path": path})

    def _outside_for(self, names: Sequence[str]) -> OutsidePaths:
        words = self._job.words
        outside = OutsidePaths(
            self._hosts,
            self._console,
            self.root,
            self.paths,
            words,
            names,
            self._run,
            self._most_gb,
            self._job.copies,
        )
        outside.allows_lazy, outside.recover = not command.is_shell_script(words), self._recover
        return outside

    def _mirrors_on(self, name: str) -> dict[str, str]:
        """Return a host's mirrors of outside folders, each with the user's path of that folder."""
        return {c.paths[name]: str(c.root) for c in self._outside.copies if name in c.names}

    def _originals(self, name: str) -> dict[str, str]:
        return self._outside.originals(name) if name in self._outside.names else {}

    def _redirects(self, name: str) -> dict[str, str]:
        if name not in self._outside.names:
            return {}
        return self._outside.redirects(name, self.path_names()[name])

    def _send_outside(self, *, is_first: bool) -> None:
        if is_first:
            self._name_left_out()
        self._outside.send()
        self._hosts.each(
            lambda connection: connection.agent.host.add_usual_names(
                self._redirects(connection.name)
            ),
            self._outside.names if self._job.copies else (),
        )

    def _variables_for(self, name: str) -> dict[str, dict[str, str]]:
        given = {"offered": self._job.offered(), "variables": self._job.required(1, is_remote=True)}
        return {key: moved(some, str(self.root), self.paths[name]) for key, some in given.items()}

    def _name_left_out(self) -> None:
        if left_out := sorted((self._copies.left_out | self._outside.left_out()).items()):
            more = len(left_out) - _MOST_NAMED
            self._console.remark(
                "the copy leaves out "
                + ", ".join(f"{path} ({why})" for path, why in left_out[:_MOST_NAMED])
                + (f" and {more:,} more" if more > 0 else "")
                + "; if the script needs one, put it outside the copied folders on each host"
            )

    def _enter(self, connection: AgentConnection) -> None:
        name = connection.name
        if self._entered.get(name) is connection:
            return
        if name in self._outside.names:
            self._outside.open(connection)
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
