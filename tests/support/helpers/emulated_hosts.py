"""Run `scripts/netlab`, which emulates hosts and their network, from tests."""

from __future__ import annotations

import functools
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "scripts" / "netlab"
TESTS = Path(__file__).parents[2]
REFUSALS = (
    "only root|no program '(ip|tc|mount|unshare|nsenter)'|permits no namespaces|"
    "not permitted|ermission denied|Unknown device type|qdisc kind is unknown"
)


@dataclass
class Ended:
    """The exit code and output of a finished netlab command."""

    code: int
    out: str
    err: str


class Netlab:
    """Runs `scripts/netlab` commands in a given directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.script = SCRIPT
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("ARIGNOTE_")}
        # Torch sets this if an earlier test imports its compiler, and other hosts lack the path.
        self.environment.pop("TORCHINDUCTOR_CACHE_DIR", None)
        # This lets a test session identify its worker processes.
        self.environment["ARIGNOTE_TEST"] = str(os.getpid())
        before = self.environment.get("PYTHONPATH", "")
        self.environment["PYTHONPATH"] = os.pathsep.join(
            filter(None, [str(TESTS / "support/lean"), before])
        )

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start netlab in the background and return its process."""
        return subprocess.Popen(
            [sys.executable, str(self.script), *arguments],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def __call__(self, *arguments: str, code: int = 0, timeout: float | None = None) -> Ended:
        """Run netlab to completion and assert that it exits with `code`."""
        process = self.start(*arguments)
        try:
            out, err = process.communicate(timeout=timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            out, err = process.communicate()
            raise AssertionError(f"still running after {timeout} s: {out}\n{err}") from None
        assert process.returncode == code, f"exit code {process.returncode}\n{out}\n{err}"
        return Ended(process.returncode, out, err)


@functools.cache
def _refusal() -> str:
    error = Netlab(TESTS).start("2", "1gbit", "--", "true").communicate()[1].strip()
    return error if re.search(REFUSALS, error) else ""


def require_netlab() -> None:
    """Skip the test if this machine does not permit netlab."""
    if _refusal():
        pytest.skip(_refusal())
