"""Copy outside paths to the hosts that lack them, and rewrite the arguments and links to them.

A host that has such a path uses its own. The others get a mirror of it, to which their arguments
and links then lead. It takes part in the same cycle as the working folder (`ssh/sync/`).
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError, shorten
from arignote.ssh.connection import AgentConnection, LostHostError
from arignote.ssh.console import Console
from arignote.ssh.disk import privacy
from arignote.ssh.disk.amount import Amount
from arignote.ssh.disk.listing import is_log, parent_of
from arignote.ssh.files import missing, new_paths, refusals
from arignote.ssh.files.argument_paths import (
    Named,
    is_folder,
    paths_in,
    real_path,
    rewritten,
    speaks_of_output,
)
from arignote.ssh.files.mirror_set import MirrorSet
from arignote.ssh.files.outside_mirrors import OutsideMirrors
from arignote.ssh.files.outside_roots import (
    Measured,
    OutsideRoot,
    roots_for,
    roots_for_new,
)
from arignote.ssh.files.own_paths import OwnPaths
from arignote.ssh.files.path_names import PathNames, with_tilde
from arignote.ssh.hosts import Hosts


class OutsidePaths:
    """The outside paths of a run whose working folder `root` has mirrors on the hosts in `names`.

    The first start chooses them. Only the main thread calls these methods, except for `open`.

    Args:
        folders: the working folder of each host, once it has one.

    Attributes:
        allows_lazy: whether the program asks for its checkpoints, which a shell does not.
        recover: fetches what an earlier run has left in some mirrors on these hosts.
    """

    def __init__(
        self,
        hosts: Hosts,
        console: Console,
        root: Path,
        folders: Mapping[str, str],
        words: Sequence[str],
        names: Sequence[str],
        run: str,
        most_gb: float,
        asked: Sequence[Path],
    ) -> None:
        self.names, self.allows_lazy = names, True
        self.recover: Callable[[MirrorSet, list[str]], None] = lambda *_: None
        self._asked = {path: real_path(path, root) for path in asked}
        """The paths of `--copy`, each with its form without links."""
        self.remarked: list[Path] = []
        """The paths of which a line has said that they are missing or differ."""
        self._hosts, self._console, self._root, self._words = hosts, console, root, words
        self._folders, self._run, self._most_gb = folders, run, most_gb
        self._of = {name: OwnPaths(hosts, name) for name in names}
        self._named = [list(paths_in(word, root)) if names else [] for word in words]
        # A script needs the modules beside it, so one that lies outside is not copied alone.
        self._named[0] = [
            argument for argument in self._named[0] if argument.path.is_relative_to(root)
        ]
        self._symlinks: dict[tuple[str, str], Path] | None = None
        """Where each link, with its target as written, led at the first start."""
        self._paths: dict[Path, str] = {}
        """The named paths, each with the reason why it is never copied, or an empty text."""
        self._absent: set[Path] = set()
        """The named paths that this host has lacked so far."""
        self.copies: list[OutsideMirrors] = []
        self._keys = itertools.count(1)

    def open(self, connection: AgentConnection) -> None:
        """Let a new agent lock its mirrors."""
        for copies in self.copies:
            if connection.name in copies.names:
                copies.open(connection)

    def compare(self, symlinks: Mapping[str, str]) -> dict[str, dict[str, str]]:
        """Find out what the hosts lack; return each one's targets for the folder's `symlinks`."""
        if self._symlinks is None:
            reals = {
                symlink: Path(os.path.realpath(self._root / symlink[0]))
                for symlink in symlinks.items()
            }
            # wandb links to its logs, and no script reads them.
            self._symlinks = {
                symlink: real
                for symlink, real in reals.items()
                if not (is_log(symlink[0]) or privacy.why_never(real) == privacy.HOME)
            }
            self._choose()
        else:
            for copies in self.copies:
                copies.prepare(self._folders)
            # The run may have created its folder for checkpoints, which all hosts now need.
            appeared = [path for path in self._absent if os.access(path, os.F_OK)]
            self._absent -= set(appeared)
            for outside in roots_for(appeared):
                self._choose_for(outside)
        known = {
            path: self._symlinks[path, to]
            for path, to in symlinks.items()
            if (path, to) in self._symlinks
        }
        return {
            name: {path: to for path, real in known.items() if (to := self._there(name, real))}
            for name in self._of
        }

    def send(self) -> None:
        """Send the files that `compare` has found."""
        for copies in self.copies:
            copies.send(with_tilde(Path(str(copies.outside))))

    def left_out(self) -> dict[str, str]:
        """Return the paths that the copies lack, each with the reason."""
        return {
            str(copies.root / path): why
            for copies in self.copies
            for path, why in copies.left_out.items()
        }

    def redirects(self, name: str, names: PathNames) -> dict[str, str]:
        """Return where a host has each path of `--copy`, by all its usual names there."""
        found = {}
        for path, real in self._asked.items():
            usual, there = [*names.usual(path), *names.usual(real)], self._there(name, real)
            if real.is_relative_to(self._root):
                # A link leads into the working folder, which the host has anyway.
                usual, there = names.usual(path), str(names.folder / real.relative_to(self._root))
            for text in usual:
                is_inside = any(map(Path(text).is_relative_to, (names.folder, self._root)))
                # A name beside the mirror must not hide the mirror itself.
                if there and text != there and not (is_inside or names.folder.is_relative_to(text)):
                    found[text] = there
        return found

    def setup_for(self, name: str, usual: PathNames | None) -> list[dict[str, Any]]:
        """Return the arguments of `worker/outside.Folder` for each cycle that a host is in.

        Args:
            usual: the names of paths on that host, unless it is this one.
        """
        return [
            copies.setup_for(name, self._typed_names(name, copies.outside, usual) if usual else {})
            for copies in self.copies
            if name in copies.names or not usual
        ]

    def words_for(self, name: str, mirror: str) -> list[str]:
        """Return the script and its arguments for a host that works in `mirror`."""

        def outside(argument: Named) -> str | None:
            if argument.path.is_relative_to(self._root):
                return str(mirror / argument.path.relative_to(self._root))
            if argument.matches:
                return (there := self._there(name, argument.matches[0])) and os.path.dirname(there)  # noqa: PTH120
            return self._there(name, argument.path)

        def for_word(word: str, named: list[Named]) -> str:
            host = self._of[name]
            own = [n for n in named if n.path in host.real and not self._in_copy(name, n.path)]
            kept = [n for n in own if word[n.start : n.end] in host.spellings]
            return rewritten(
                word, [argument for argument in named if argument not in kept], outside
            )

        return list(map(for_word, self._words, self._named))

    def originals(self, name: str) -> dict[str, str]:
        """Return a host's own folders, whose listings must have this host's order, with ours."""
        host = self._of[name]
        own = (path for path in host.real if not self._paths[path] and is_folder(path))
        return {host.real[path]: str(path) for path in own}

    def name_unshared_writes(self) -> None:
        """Name what has changed behind a link, or at a named path that a host has itself."""
        for copies in self.copies:
            copies.name_changes_behind_symlinks()
        for name in sorted(self._of.keys() & set(self._hosts.answering)):
            with suppress(LostHostError):
                self._name_written(name)

    def _typed_names(self, name: str, outside: OutsideRoot, usual: PathNames) -> dict[str, str]:
        """Return what the user's names of a root's paths mean on a host."""
        home, found = self._hosts.by_name[name].facts.home, dict[str, str]()
        for text, path, _ in self._spellings():
            if path in outside.paths:
                names = [home + text[1:]] if text.startswith("~/") else [text]
                names += usual.from_folder(Path(text))
                found |= dict.fromkeys(names, outside.relative(path))
        return found

    def _spellings(self) -> Iterator[tuple[str, Path, str]]:
        """Yield each named path as it is written but absolute, without links, and its option."""

        def absolute(text: str) -> str:
            return text if text.startswith(("/", "~")) else os.path.normpath(self._root / text)

        for typed, real in self._asked.items():
            yield with_tilde(typed), real, ""
        for (path, target), real in (self._symlinks or {}).items():
            yield os.path.normpath(self._root / parent_of(path) / target), real, path
        for before, word, named in zip(["", *self._words], self._words, self._named, strict=False):
            for argument in named:
                text = absolute(word[argument.start : argument.end] or "/")
                if argument.matches and not privacy.why_never(argument.path):
                    yield from ((f"{text}/{path.name}", path, "") for path in argument.matches)
                else:
                    yield text, argument.path, f"{before} {word[: argument.start]}"

    def _choose(self) -> None:
        named = {text: p for text, p, _ in self._spellings() if not p.is_relative_to(self._root)}
        self._paths = {path: privacy.why_never(path) for path in named.values()}
        if not named:
            return
        # A link on the way to a path may lead elsewhere on each host.
        asked = [*((str(path), path) for path in self._paths), *named.items()]
        texts = [text for text, _ in asked]

        def ask(connection: AgentConnection) -> tuple[int, list[str]]:
            return connection.agent.outside.file_time(), connection.agent.outside.real_paths(texts)

        answers = self._hosts.each(ask, self._of)
        for name, (begun_ns, reals) in answers.items():
            self._of[name].begun_ns = begun_ns
            self._of[name].real = {p: r for (_, p), r in zip(asked, reals, strict=True) if r}
            self._of[name].spellings = {text for text, r in zip(texts, reals, strict=True) if r}
        existing = {path: why for path, why in self._paths.items() if os.access(path, os.F_OK)}
        self._absent = {p for p, why in self._paths.items() if not (why or p in existing)}
        for outside in roots_for([path for path, why in existing.items() if not why]):
            self._choose_for(outside)
        self._choose_new()
        for path, why in existing.items():
            lacking = [name for name, host in self._of.items() if path not in host.real]
            if why and lacking and (why != privacy.SYSTEM or is_folder(path)):
                self.remarked.append(path)
                advice = f"copy it with {self._how_to_copy(path, lacking[0])}"
                self._console.remark(
                    f"{path} is not copied ({why}), and is missing on {shorten(lacking)}: if the "
                    "script reads it there, "
                    + ("name a folder within it" if why == privacy.HOME else advice)
                )

    def _choose_new(self) -> None:
        """Give the hosts mirrors for the named paths that the run may be about to create."""
        has_worker_here = any(not connection.is_remote for connection in self._hosts.connections)
        outputs = {path for _, path, option in self._spellings() if speaks_of_output(option)}
        patterns = {p for named in self._named for argument in named for p in argument.matches}
        paths = [
            path
            for path in sorted(self._absent - patterns)
            if not any(path in host.real for host in self._of.values())
            and not all(self._in_copy(name, path) for name in self._of)
            and new_paths.counts(path, is_output=path in outputs, has_worker_here=has_worker_here)
        ]
        for outside in roots_for_new(paths):
            names = self._without_copy(outside)
            sharing = new_paths.hosts_sharing(self._hosts, names, outside.root)
            if names := [name for name in names if name not in sharing]:
                copies = self._mirrors_for(outside)
                self._copy(copies, names, self._hosts.beside(copies.measure)[0])

    def _without_copy(self, outside: OutsideRoot) -> list[str]:
        return [n for n in self._of if not all(self._in_copy(n, path) for path in outside.paths)]

    def _mirrors_for(self, outside: OutsideRoot) -> OutsideMirrors:
        key = str(next(self._keys))
        return OutsideMirrors(
            self._hosts,
            self._console,
            outside,
            key,
            self._run,
            self._most_gb,
            allows_lazy=self.allows_lazy,
        )

    def _choose_for(self, outside: OutsideRoot) -> None:
        """Decide for each host whether it uses its own files, gets a copy, or must do without."""
        if not (names := self._without_copy(outside)):
            return
        copies = self._mirrors_for(outside)

        def ask(connection: AgentConnection) -> Amount | None:
            paths = [self._of[connection.name].real.get(path, "") for path in outside.paths]
            return connection.agent.outside.measure(paths) if all(paths) else None

        measured, answers = self._hosts.beside(copies.measure, ask, names)
        ours, found, _ = measured
        lacking, is_asked = [], any(map(outside.covers, self._asked.values()))
        for name, theirs in answers.items():
            # A folder without files is a mount point, or what an earlier run has created.
            if not theirs or (ours.files and not theirs.files and found is not None):
                lacking.append(name)
            elif not (ours.is_whole and theirs.is_whole):
                self._console.remark(
                    f"{name} uses its own {outside}, which is too large to compare"
                )
            elif is_asked and (theirs != ours or (found and not self._of[name].has_same(outside))):
                lacking.append(name)
                self._console.remark(
                    f"{name} has other files in {outside}: Python gets yours, but compiled code "
                    "would get those, so move them away"
                )
            elif theirs != ours:
                self.remarked += outside.paths
                own, path = self._of[name].real, outside.whole
                self._console.remark(
                    f"{name} uses its own {outside}, whose files differ: {theirs} there, and "
                    f"{ours} here; if the script reads them there, make them equal with "
                    f"{refusals.rsync_command(path, name, own.get(path, ''))}, and delete the rest"
                )
            elif found and (differing := self._of[name].differing_shards(outside, found)):
                self.remarked += outside.paths
                self._console.remark(
                    f"{name} uses its own {outside}, whose shards differ from yours "
                    f"({shorten(differing)}): move it away on {name}, so that it gets a copy"
                )
        self._copy(copies, lacking, measured)

    def _copy(self, copies: OutsideMirrors, lacking: list[str], measured: Measured) -> None:
        """Give these hosts mirrors, or say why they get none."""
        outside, (ours, found, _) = copies.outside, measured
        if not lacking:
            copies.close()
            return
        if found is None:
            size = f"{ours.size / 1e9:.3g} GB in {ours.files:,} files"
            gb = ours.needs_gb() * (1 if ours.is_whole else 10)
            why, advice = (
                f"{'' if ours.is_whole else 'more than '}{size}",
                f"{refusals.allow(gb)}, or ",
            )
        elif why := copies.create(lacking, found, self._folders, self.recover):
            advice = ""
        else:
            self.copies.append(copies)
            self._absent -= outside.paths.keys()
            for name, path in itertools.product(lacking, outside.paths):
                self._of[name].real.pop(path, None)
            return
        copies.close()
        if any(map(outside.covers, self._asked.values())):
            raise UserError(f"{outside} cannot be copied ({why}): {advice}name less with --copy")
        self.remarked += outside.paths
        path = outside.whole
        self._console.remark(
            f"{outside} is not copied ({why}), and is missing on {shorten(lacking)}: if the "
            f"script reads it there, {advice}copy it with {self._how_to_copy(path, lacking[0])}"
        )

    def _how_to_copy(self, path: Path, name: str) -> str:
        return missing.how_to_copy(path, self._hosts.by_name[name])

    def _in_copy(self, name: str, path: Path) -> str | None:
        """Return where a path is in a host's mirrors, or would be if the script created it."""
        for copies in self.copies:
            if name in copies.names and copies.outside.covers(path):
                within = copies.outside.relative(path)
                folder = f"{within}/" if is_folder(path) else parent_of(within)
                # The filter may have left out a folder on the way.
                if folder in copies.tree or not os.path.lexists(path):
                    return str(Path(copies.paths[name], within))
        return None

    def _there(self, name: str, path: Path) -> str | None:
        copy = None if self._paths.get(path) else self._in_copy(name, path)
        return copy or self._of[name].real.get(path)

    def _name_written(self, name: str) -> None:
        """Name the files that a host has written at the named paths on its own disk."""
        host = self._of[name]
        paths = {
            host.real.get(path, str(path)): path
            for path, why in self._paths.items()
            if not (why or self._in_copy(name, path))
        }
        for word, named in zip(self._words, self._named, strict=True):
            for argument in named:
                if str(argument.path) in paths and not self._there(name, argument.path):
                    paths.setdefault(word[argument.start : argument.end], argument.path)
        for line in host.about_writes(paths) if paths else ():
            self._console.say(line)
