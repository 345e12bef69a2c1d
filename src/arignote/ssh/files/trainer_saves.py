"""Track the Hugging Face Trainer's checkpoints, and move unfinished ones to `.arignote/aside`."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from arignote.ssh.console import Console
from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.listing import OURS
from arignote.ssh.files import checkpoints
from arignote.ssh.files.mirror_set import MirrorSet
from arignote.ssh.hosts import Hosts
from arignote.ssh.worker.protocol import WORKING


class TrainerSaves:
    """Tracks the checkpoints that the Hugging Face Trainer starts to write during a run.

    Attributes:
        begun: the paths of those checkpoints on the local host.
    """

    def __init__(self, hosts: Hosts, console: Console, working: MirrorSet) -> None:
        self._hosts, self._console, self._working = hosts, console, working
        self.begun: set[Path] = set()
        self._started_at = 0.0

    def clear(self) -> None:
        """Reset the tracked checkpoints. Call this just before the workers start."""
        self.begun.clear()
        self._started_at = time.time()

    def note(
        self, host: str, path: Path, mirrors: Sequence[MirrorSet], sharing: Collection[str]
    ) -> None:
        """Record that the Trainer started to write a checkpoint at `path` on `host`.

        Args:
            sharing: the hosts that use the original working directory instead of a copy.
        """
        for copies in mirrors:
            if host in copies.names and path.is_relative_to(copies.paths[host]):
                within = path.relative_to(copies.paths[host])
                if copies.original.scope.covers(str(within)):
                    self.begun.add(copies.root / within)
                return
        is_shared = host in sharing and path.is_relative_to(self._working.root)
        if is_shared or host not in self._hosts.remote:
            self.begun.add(path)

    def ask(self, names: Collection[str]) -> dict[str, list[str]]:
        """Return the checkpoints that the Trainer has started to write on each of these hosts."""
        return self._hosts.each(lambda one: one.agent.mirrors.begun_saves(WORKING), names)

    def move_half_written(
        self,
        workers: int,
        mirrors: Sequence[MirrorSet],
        sharing: Collection[str],
        unreturned: Collection[tuple[str, str]],
    ) -> None:
        """Move unfinished checkpoints to `.arignote/aside`, so that they are not resumed from.

        Args:
            unreturned: the key and host of each mirror whose files have not been copied back.
        """
        root, hosts = self._working.root, set(self._hosts.by_name)
        for save in sorted(self.begun):
            is_inside = save.is_relative_to(root)
            # Find the hosts whose parts of the checkpoint are available on the local host.
            here = set(sharing) if is_inside else hosts.difference(self._hosts.remote)
            copied = [copies for copies in mirrors if copies.original.covers(save)]
            for copies in copied:
                here |= {n for n in copies.names if (copies.original.key, n) not in unreturned}
            parts = 0 if hosts - here else workers
            for path in checkpoints.half_written([save], parts, self._started_at):
                # Never create `.arignote` inside an outside directory that is being copied.
                top = root if is_inside or copied or self._working.names else path.parent
                within = path.relative_to(top if path.is_relative_to(top) else path.anchor)
                kept = Aside(top / OURS / "aside").keep(path, str(within))
                self._console.say(
                    f"the Trainer did not finish writing the checkpoint {os.path.relpath(path)}, "
                    f"so it was moved to {os.path.relpath(kept.parent)}"
                )
