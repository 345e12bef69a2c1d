"""Notice results that a worker writes outside the working folder, where no barrier shares them."""

from __future__ import annotations

import os
import re

from arignote.ssh.worker.agent_client import Agent

_NO_RESULT = re.compile(
    r"^/(dev|proc|sys|run)/|\.(lock|log)$|tfevents"
    r"|/(\.[^/]+|tmp[^/]+|pymp-[^/]*|torchinductor[^/]*|[^/]*cache[^/]*|huggingface|wandb)(/|$)"
)
"""Libraries write such paths for themselves."""
_MOST_FOLDERS, _MOST_FILES = 50, 4
"""We note some files in each folder, since the first may be a temporary one."""


class ExternalWrites:
    """Tells the agent of a few such files."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._control = os.path.realpath(os.environ["ARIGNOTE_CONTROL"])
        """The folder of our own marks, of which each host has its own."""
        self._noted: dict[str, set[str]] = {}

    def note(self, path: str) -> None:
        """The worker is about to write this file, whose folder is given without links."""
        if path.startswith(f"{self._control}/"):
            return
        # Our mirrors lie in a cache, and a path such as ../runs leads to a folder beside one.
        if _NO_RESULT.search(path.rpartition("/arignote/mirrors")[2]):
            return
        folder, name = os.path.split(path)
        if folder in self._noted or len(self._noted) < _MOST_FOLDERS:
            names = self._noted.setdefault(folder, set())
            if name not in names and len(names) < _MOST_FILES:
                names.add(name)
                self._agent.ask("note_elsewhere", path=path)
