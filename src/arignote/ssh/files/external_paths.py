"""Copy external paths to the hosts that lack them, and rewrite the arguments and links to them.

A host that has such a path uses its own. The others get a mirror of it, to which their arguments
and links then lead. Unlike the working folder, it is only brought up to date between two starts.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from arignote.base.errors import UserError, shorten
from arignote.ssh.connection import AgentConnection, LostHostError
from arignote.ssh.console import Console
from arignote.ssh.disk import privacy, tree
from arignote.ssh.disk.amount import Amount
from arignote.ssh.disk.listing import (
    Type,
    entry_at,
    is_log,
    is_plain,
    is_same,
    parent_of,
)
from arignote.ssh.files import missing, refusals
from arignote.ssh.files.argument_paths import Named, is_folder, paths_in, real_path, rewritten
from arignote.ssh.files.collect_outputs import OutputCollector
from arignote.ssh.files.external_roots import (
    ExternalRoot,
    ExternalScan,
    fingerprint,
    measure,
    roots_for,
)
from arignote.ssh.files.mirror_set import MirrorSet
from arignote.ssh.files.path_names import PathNames, with_tilde
from arignote.ssh.hosts import Hosts


@dataclass
class _Host:
    """What a host has outside its working folder."""

    begun_ns: int = 0
    own: dict[Path, str] = field(default_factory=dict)
    """The named paths that it has itself, each with its form without links there."""
    spellings: set[str] = field(default_factory=set)
    """The paths that it has as the user has written them."""
    copied: list[tuple[ExternalRoot, MirrorSet]] = field(default_factory=list)


class ExternalPaths:
    """The outside paths of a run whose working folder `root` has mirrors on the hosts in `names`.

    The first start chooses them. Only the main thread calls these methods, except for `open`.
    """

    def __init__(
        self,
        hosts: Hosts,
        console: Console,
        root: Path,
        words: Sequence[str],
        names: Sequence[str],
        run: str,
        most_gb: float,
        asked: Sequence[Path],
    ) -> None:
        self.names = names
        self._asked = {path: real_path(path, root) for path in asked}
        """The paths of `--copy`, each with its form without links."""
        self.remarked: list[Path] = []
        """The paths of which a line has said that they are missing or differ."""
        self._hosts, self._console, self._root, self._words = hosts, console, root, words
        self._run, self._most_gb = run, most_gb
        self._of = {name: _Host() for name in names}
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
        self._copied: list[tuple[ExternalRoot, MirrorSet]] = []
        self._returns = OutputCollector(hosts, console, root)

    def open(self, connection: AgentConnection) -> None:
        """Let a new agent lock its mirrors."""
        for _, copies in self._of[connection.name].copied:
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
            for external, copies in self._copied:
                copies.scan(lambda scan: dict(scan.folders()), ExternalScan(external))
                copies.compare()
            # The run may have created its folder for checkpoints, which all hosts now need.
            appeared = [path for path in self._absent if os.access(path, os.F_OK)]
            self._absent -= set(appeared)
            for external in roots_for(appeared):
                self._choose_for(external)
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
        for external, copies in self._copied:
            copies.send(with_tilde(Path(str(external))))

    def left_out(self) -> dict[str, str]:
        """Return the paths that the copies lack, each with the reason."""
        return {
            str(copies.root / path): why
            for _, copies in self._copied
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

    def words_for(self, name: str, mirror: str) -> list[str]:
        """Return the script and its arguments for a host that works in `mirror`."""

        def external(argument: Named) -> str | None:
            if argument.path.is_relative_to(self._root):
                return str(mirror / argument.path.relative_to(self._root))
            if argument.matches:
                return (there := self._there(name, argument.matches[0])) and os.path.dirname(there)  # noqa: PTH120
            return self._there(name, argument.path)

        def for_word(word: str, named: list[Named]) -> str:
            host = self._of[name]
            own = [n for n in named if n.path in host.own and not self._in_copy(name, n.path)]
            kept = [n for n in own if word[n.start : n.end] in host.spellings]
            return rewritten(
                word, [argument for argument in named if argument not in kept], external
            )

        return list(map(for_word, self._words, self._named))

    def originals(self, name: str) -> dict[str, str]:
        """Return the folders on a host whose listings must have this host's order, with ours."""
        host = self._of[name]
        own = (path for path in host.own if not self._paths[path] and is_folder(path))
        found = {copies.paths[name]: str(external.root) for external, copies in host.copied}
        return found | {host.own[path]: str(path) for path in own}

    def bring_back(self, names: Sequence[str], *, is_last: bool) -> set[str]:
        """Fetch or name what the run has written; return the hosts whose files have stayed there.

        Raises:
            LostHostError: a host is lost, and this is not the last try.
        """
        if is_last:
            for external, copies in self._copied:
                self._name_changed(external, copies)
        failed = set()
        for name, host in self._of.items():
            for external, copies in host.copied if name in names else ():
                try:
                    self._returns.bring(external, name, copies.paths[name])
                except (LostHostError, UserError, OSError) as error:
                    if isinstance(error, LostHostError) and not is_last:
                        raise
                    failed.add(name)
                    self._console.say(
                        f"what the run has written in {name}:{copies.paths[name]} has not come "
                        f"back ({error})"
                    )
            if is_last and name in names:
                with suppress(LostHostError):
                    self._name_written(name)
        return failed

    def _spellings(self) -> Iterator[tuple[str, Path]]:
        """Yield each named path as it is written, but absolute, and without links."""

        def absolute(text: str) -> str:
            return text if text.startswith(("/", "~")) else os.path.normpath(self._root / text)

        for typed, real in self._asked.items():
            yield with_tilde(typed), real
        for (path, target), real in (self._symlinks or {}).items():
            yield os.path.normpath(self._root / parent_of(path) / target), real
        for word, named in zip(self._words, self._named, strict=True):
            for argument in named:
                text = absolute(word[argument.start : argument.end] or "/")
                if argument.matches and not privacy.why_never(argument.path):
                    yield from ((f"{text}/{path.name}", path) for path in argument.matches)
                else:
                    yield text, argument.path

    def _choose(self) -> None:
        named = {text: p for text, p in self._spellings() if not p.is_relative_to(self._root)}
        self._paths = {path: privacy.why_never(path) for path in named.values()}
        if not named:
            return
        # A link on the way to a path may lead elsewhere on each host.
        asked = [*((str(path), path) for path in self._paths), *named.items()]
        texts = [text for text, _ in asked]

        def ask(connection: AgentConnection) -> tuple[int, list[str]]:
            return connection.agent.external.file_time(), connection.agent.external.real_paths(
                texts
            )

        answers = self._hosts.each(ask, self._of)
        for name, (begun_ns, reals) in answers.items():
            self._of[name].begun_ns = begun_ns
            self._of[name].own = {p: r for (_, p), r in zip(asked, reals, strict=True) if r}
            self._of[name].spellings = {text for text, r in zip(texts, reals, strict=True) if r}
        existing = {path: why for path, why in self._paths.items() if os.access(path, os.F_OK)}
        self._absent = {p for p, why in self._paths.items() if not (why or p in existing)}
        for external in roots_for([path for path, why in existing.items() if not why]):
            self._choose_for(external)
        for path, why in existing.items():
            lacking = [name for name, host in self._of.items() if path not in host.own]
            if why and lacking and (why != privacy.SYSTEM or is_folder(path)):
                self.remarked.append(path)
                advice = f"copy it with {self._how_to_copy(path, lacking[0])}"
                self._console.remark(
                    f"{path} is not copied ({why}), and is missing on {shorten(lacking)}: if the "
                    "script reads it there, "
                    + ("name a folder within it" if why == privacy.HOME else advice)
                )

    def _choose_for(self, external: ExternalRoot) -> None:
        """Decide for each host whether it uses its own files, gets a copy, or must do without."""
        names = [n for n in self._of if not all(self._in_copy(n, path) for path in external.paths)]
        if not names:
            return
        scan = ExternalScan(external)

        def ask(connection: AgentConnection) -> Amount | None:
            paths = [self._of[connection.name].own.get(path, "") for path in external.paths]
            return connection.agent.external.measure(paths) if all(paths) else None

        (ours, found), answers = self._hosts.beside(
            partial(measure, scan, self._most_gb), ask, names
        )
        lacking, is_asked = [], any(map(external.covers, self._asked.values()))
        for name, theirs in answers.items():
            # A folder without files is a mount point, or what an earlier run has created.
            if not theirs or (ours.files and not theirs.files and found is not None):
                lacking.append(name)
            elif not (ours.is_whole and theirs.is_whole):
                self._console.remark(
                    f"{name} uses its own {external}, which is too large to compare"
                )
            elif is_asked and (theirs != ours or (found and not self._has_same(name, external))):
                lacking.append(name)
                self._console.remark(
                    f"{name} has other files in {external}: Python gets yours, but compiled code "
                    "would get those, so move them away"
                )
            elif theirs != ours:
                self.remarked += external.paths
                own = self._of[name].own
                path = next(iter(external.paths)) if len(external.paths) == 1 else external.root
                self._console.remark(
                    f"{name} uses its own {external}, whose files differ: {theirs} there, and "
                    f"{ours} here; if the script reads them there, make them equal with "
                    f"{refusals.rsync_command(path, name, own.get(path, ''))}, and delete the rest"
                )
        if not lacking:
            return
        if found is None:
            size = f"{ours.size / 1e9:.3g} GB in {ours.files:,} files"
            gb = ours.needs_gb() * (1 if ours.is_whole else 10)
            why, advice = (
                f"{'' if ours.is_whole else 'more than '}{size}",
                f"{refusals.allow(gb)}, or ",
            )
        elif why := self._copy(external, lacking, scan, found):
            advice = ""
        else:
            return
        if is_asked:
            raise UserError(f"{external} cannot be copied ({why}): {advice}name less with --copy")
        self.remarked += external.paths
        path = next(iter(external.paths)) if len(external.paths) == 1 else external.root
        self._console.remark(
            f"{external} is not copied ({why}), and is missing on {shorten(lacking)}: if the "
            f"script reads it there, {advice}copy it with {self._how_to_copy(path, lacking[0])}"
        )

    def _has_same(self, name: str, external: ExternalRoot) -> bool:
        """Two versions of a model's weights have the same size."""
        here, there = [*map(str, external.paths)], [self._of[name].own[p] for p in external.paths]

        def is_equal(*, reads: bool) -> bool:
            ours, theirs = self._hosts.beside(
                partial(fingerprint, here, reads=reads),
                lambda connection: connection.agent.external.fingerprint(there, reads=reads),
                [name],
            )
            return ours == theirs[name]

        return is_equal(reads=False) or is_equal(reads=True)

    def _how_to_copy(self, path: Path, name: str) -> str:
        return missing.how_to_copy(path, self._hosts.by_name[name])

    def _copy(
        self, external: ExternalRoot, names: list[str], scan: ExternalScan, found: tree.Tree
    ) -> str:
        """Prepare the mirrors of a root; return the problem, such as a full disk, if any."""
        copies = MirrorSet(self._hosts, self._console, external.root, names, self._run)
        try:
            self._hosts.each(copies.open, names)
            copies.scan(lambda _: found, scan)
            copies.compare()
        except UserError as error:
            return str(error)
        self._copied.append((external, copies))
        for name in names:
            self._of[name].copied.append((external, copies))
            for path in external.paths:
                self._of[name].own.pop(path, None)
        return ""

    def _in_copy(self, name: str, path: Path) -> str | None:
        """Return where a path is in a host's mirrors, or would be if the script created it."""
        for external, copies in self._of[name].copied:
            if external.covers(path):
                within = str(path.relative_to(external.root))
                folder = f"{within}/" if is_folder(path) else parent_of(within)
                # The filter may have left out a folder on the way.
                if within == "." or folder in copies.tree or not os.path.lexists(path):
                    return str(Path(copies.paths[name], within))
        return None

    def _there(self, name: str, path: Path) -> str | None:
        copy = None if self._paths.get(path) else self._in_copy(name, path)
        return copy or self._of[name].own.get(path)

    def _name_changed(self, external: ExternalRoot, copies: MirrorSet) -> None:
        """A worker that has read one of these files in a copy has silently got an old version."""
        now, _ = self._hosts.beside(lambda: dict(ExternalScan(external).folders()))
        folders = [folder for folder, packed in copies.tree.items() if now.get(folder) != packed]
        new = tree.unpacked(now, folders)
        if paths := [
            path
            for path, old in tree.unpacked(copies.tree, folders).items()
            if old.type == Type.FILE and not (is_same(old, new.get(path, old)) or is_log(path))
        ]:
            self._console.say(
                f"{shorten(sorted(paths))} in {external.root} changed here during the run, but "
                f"not in the copy on {shorten(copies.names)}: if the script reads what it has "
                "written, let it write into the working folder"
            )

    def _name_written(self, name: str) -> None:
        """Name the files that a host has written at the named paths on its own disk."""
        host = self._of[name]
        paths = {host.own.get(p, str(p)): p for p, why in self._paths.items() if not why}
        for word, named in zip(self._words, self._named, strict=True):
            for argument in named:
                if str(argument.path) in paths and not self._there(name, argument.path):
                    paths.setdefault(word[argument.start : argument.end], argument.path)
        if not paths:
            return
        external = self._hosts.by_name[name].agent.external
        found, _ = self._hosts.beside(partial(external.written_at, list(paths), host.begun_ns))
        for here, (there, entries) in {paths[p]: (p, some) for p, some in found.items()}.items():
            # On a shared disk, this host has the same files.
            if files := [
                path or here.name
                for path, entry in entries.items()
                if (is_plain(path) or not path)
                and not is_same(entry, entry_at((here / path).parent, (here / path).name))
            ]:
                (real,), _ = self._hosts.beside(partial(external.real_paths, [there]))
                command = refusals.rsync_command(here, name, real, is_back=True)
                self._console.say(
                    f"{name} has written {shorten(files)} in its own {there}, so that has not come "
                    f"back: get it with {command}"
                )
