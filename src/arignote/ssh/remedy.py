"""Build the command-line options that we suggest when a host is missing files or variables."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.console import with_tilde


class Remedy(NamedTuple):
    """Suggested `--copy` and `--set` options. `str()` formats them for the command line."""

    copies: Sequence[Path] = ()
    environment: Sequence[str] = ()
    """The new value of `launch.environment`, or empty if it does not need to change."""
    copy_gb: float = 0.0
    """The size that `launch.copy_gb` must exceed, or 0 if the limit is high enough."""

    def __bool__(self) -> bool:
        return bool(self.copies or self.environment or self.copy_gb)

    def __str__(self) -> str:
        options = []
        if self.environment:
            setting = f"launch.environment={json.dumps([*self.environment])}"
            options.append(f"--set {shlex.quote(setting)}")
        for short in map(with_tilde, self.copies):
            quoted = f"~/{shlex.quote(short[2:])}" if short[0] == "~" else shlex.quote(short)
            options.append(f"--copy {quoted}")
        if self.copy_gb:
            options.append(f"--set launch.copy_gb={self.limit_gb}")
        return " ".join(options)

    def followed_by(self, later: Remedy) -> Remedy:
        """Merge these suggested options with a `later` suggestion."""
        return Remedy(
            [*self.copies, *later.copies],
            later.environment or self.environment,
            max(self.copy_gb, later.copy_gb),
        )

    @property
    def limit_gb(self) -> int:
        """The suggested value for the `launch.copy_gb` setting, in whole gigabytes."""
        return math.floor(self.copy_gb) + 1
