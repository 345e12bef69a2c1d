"""The options that would give a host what it has lacked."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.console import with_tilde


class Remedy(NamedTuple):
    """As a text, it is those options."""

    copies: Sequence[Path] = ()
    environment: Sequence[str] = ()
    """All of `launch.environment`, if a variable must be added to that."""
    copy_gb: float = 0.0
    """What `launch.copy_gb` must exceed, if it is too low."""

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
        """Return the options of both."""
        return Remedy(
            [*self.copies, *later.copies],
            later.environment or self.environment,
            max(self.copy_gb, later.copy_gb),
        )

    @property
    def limit_gb(self) -> int:
        """The value for `launch.copy_gb`."""
        return math.floor(self.copy_gb) + 1
