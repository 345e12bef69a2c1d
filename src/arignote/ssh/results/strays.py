"""After the run, fetch the results that have no place on the local host into `.arignote/aside`."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path

from arignote.base.errors import quantity, shorten
from arignote.ssh.console import Console, with_tilde
from arignote.ssh.disk import privacy
from arignote.ssh.disk.backups import make_folder, remove_empty_folders
from arignote.ssh.disk.listing import OURS, Entry, entry_at, identity, is_plain, is_same
from arignote.ssh.files import offers, shards
from arignote.ssh.hosts import Hosts
from arignote.ssh.remedy import Remedy
from arignote.ssh.results import ledger, transfer
from arignote.ssh.results.exchange import Exchange
from arignote.ssh.results.ledger import LOCAL

_TEMPORARY = re.compile(r"/dev/|(/var)?/tmp/tmp[a-z0-9_]{8}")
"""Matches shared memory, and the names that `tempfile` chooses."""
Found = dict[Path, tuple[str, Entry]]
"""Remote files by their local path, each with its remote path and metadata."""


class Strays:
    """Finds and fetches the *stray* results of a remote host: those that `exchange` left there."""

    def __init__(self, hosts: Hosts, console: Console, exchange: Exchange, host: str) -> None:
        self._hosts, self._console, self._exchange, self._host = hosts, console, exchange, host
        self._agent, self._is_of_cache = exchange.agent(host), cache(ledger.is_of_cache)

    def fetch(self) -> bool:
        """Fetch the host's stray results, and return whether all of them have arrived."""
        found, _ = self._hosts.beside(self._find)
        if not found:
            return True
        title = f"fetching {quantity(len(found), 'file')} from {self._host}"
        with self._console.progress(title, sum(e.size for _, e in found.values())) as count:
            problems, _ = self._hosts.beside(lambda: self._download_all(found, count))
        if arrived := sorted(found.keys() - problems.keys()):
            self._tell(arrived)
        if problems:
            self._console.say(
                f"could not copy {shorten([found[path][0] for path in sorted(problems)])} from "
                f"{self._host} to the local host ({next(iter(problems.values()))}). Copy the "
                "files manually, or pass their directory to --no-copy if you do not need them."
            )
        return not problems

    def _find(self) -> Found:
        exchange, host = self._exchange, self._host
        files = {
            p: some[host].there
            for p, some in exchange.ledger.files.items()
            if host in some and LOCAL not in some
        }
        files = {path: there for path, there in files.items() if self._is_result(path)}
        states = zip(
            files.items(), self._agent.states([*files.values()]) if files else [], strict=True
        )
        found = {path: (there, state.entry) for (path, there), state in states if state}
        tops = {there: top for top, there in exchange.tops(host).items()}
        tops = {there: top for there, top in tops.items() if top not in Path.cwd().parents}
        # Native code records no writes. A change time is enough for a file that replaces nothing.
        tops |= exchange.searched[host]
        for there, entries in self._agent.changed_in(list(tops)).items() if tops else ():
            for name in (name for name in entries if is_plain(name) or not name):
                if self._is_result(path := tops[there] / name):
                    found.setdefault(path, (str(Path(there, name)), entries[name]))
        found = {path: one for path, one in found.items() if not self._has_arrived(path, one[1])}
        # A file that the local host has had all along is a download, not a result.
        old = transfer.identical(self._agent, found)
        return {path: one for path, one in found.items() if path not in old}

    def _is_result(self, path: Path) -> bool:
        if (
            path.suffix == ".lock"
            or self._exchange.is_no_copy(path)
            or self._is_of_cache(path.parent)
        ):
            return False
        outputs = self._exchange.ledger.outputs[self._host]
        if any(map(path.is_relative_to, outputs)):
            # The Trainer deletes old checkpoints, but only on the host of rank 0.
            return not self._exchange.was_deleted(path)
        is_private = ledger.is_of_library(path.parent) or _TEMPORARY.match(str(path))
        return shards.may_be_shard(path.name) or not is_private

    def _has_arrived(self, path: Path, theirs: Entry) -> bool:
        """Return whether the local host has this file, or has written its own under that name."""
        exchange, ours = self._exchange, entry_at(path.parent, path.name)
        if (known := exchange.fetched.get(path)) and known.host == self._host:
            return identity(known.theirs) == identity(theirs)
        writers = exchange.ledger.files.get(path, {})
        is_new = ours is not None and ours.ctime_ns >= exchange.begun_ns
        is_own = LOCAL in writers or (is_new and not (known or path.is_relative_to(Path.cwd())))
        return is_own or is_same(ours, theirs)

    def _download_all(self, found: Found, count: Callable[[int], None]) -> dict[Path, str]:
        problems, folder = {}, Path.cwd() / OURS

        def download(path: Path) -> None:
            try:
                make_folder(folder)
                with transfer.downloaded(self._agent, *found[path], folder, count) as file:
                    self._exchange.keep(file, self._host, path)
            except OSError as error:
                problems[path] = str(error.strerror)

        with ThreadPoolExecutor(transfer.THREADS) as pool:
            list(pool.map(download, found))
        with suppress(OSError):
            remove_empty_folders(folder)
        return problems

    def _tell(self, paths: list[Path]) -> None:
        folder, advice = Path(os.path.commonpath([path.parent for path in paths])), ""
        is_inside = folder.is_relative_to(Path.cwd())
        if not (is_inside or privacy.why_never_copied(folder)) and offers.may_advise(folder):
            advice = f" Add {Remedy([folder])} to get such files in that directory."
        self._console.say(
            f"{self._host} wrote {shorten(list(map(with_tilde, paths)))} to a directory that is "
            "not synced with the local host, so the output was saved in "
            f"{os.path.relpath(self._exchange.aside.folder)} instead.{advice}"
        )
