"""Handle the launcher's general requests about a host, such as its GPUs, clock and paths."""

from __future__ import annotations

import os
import time
from pathlib import Path

from arignote.ssh import facts
from arignote.ssh.host.copy_symlinks import CopySymlinks
from arignote.ssh.protocol.agent import Facts, Host
from arignote.ssh.python import triton_module


class Machine(Host):
    """Answers the launcher's queries about this host, and sets the agent's working directory."""

    def __init__(self) -> None:
        self.copy_symlinks = CopySymlinks()

    def facts(self, *, counts_gpus: bool, is_remote: bool, offered: dict[str, str]) -> Facts:
        return facts.collect(counts_gpus=counts_gpus, is_remote=is_remote, offered=offered)

    def use_triton_module(self, key: str, data: bytes = b"") -> bool:
        return triton_module.use(key, data)

    def clock(self) -> float:
        return time.time()

    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    def enter(self, path: str) -> None:
        os.chdir(path)

    def inode(self) -> int:
        return Path.cwd().stat().st_ino

    def add_usual_names(self, targets: dict[str, str], *, only_existing: bool) -> None:
        wanted = (name for name in targets if os.path.lexists(targets[name]) or not only_existing)
        self.copy_symlinks.add({name: targets[name] for name in wanted})
