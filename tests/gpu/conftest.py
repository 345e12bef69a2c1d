"""Tests of GPUs. Each runs on simulated ones, and on real ones where the machine has any.

`scripts/test-gpu` runs those on real ones, without the fixtures of the other tests.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from arignote.base import accelerator

HERE = Path(__file__).parent


def pytest_configure(config: pytest.Config) -> None:
    for marker in ("simulated_gpu", "slow"):
        config.addinivalue_line("markers", marker)


@pytest.fixture(scope="session")
def a_gpu() -> None:
    """Skip, and say why, where there is none."""
    if problem := accelerator.why_none():
        pytest.skip(f"no GPU here: {problem}")


@dataclass
class GPUs:
    """Starts workers on the real or the simulated GPUs."""

    is_simulated: bool
    folder: Path
    known: dict[Any, Any] = field(default_factory=dict)

    @property
    def count(self) -> int:
        return 4 if self.is_simulated else accelerator.count()

    def arignote(
        self, *arguments: str, seconds: float = 220, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        environment = os.environ | variables
        if self.is_simulated:
            paths = [str(HERE / "simulated"), os.environ.get("PYTHONPATH", "")]
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        return subprocess.run(
            [sys.executable, "-m", "arignote", *arguments],
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
        )

    def job(
        self,
        workers: int,
        program: str,
        *arguments: str,
        options: tuple[str, ...] = (),
        **variables: str,
    ) -> dict[str, Any]:
        """What worker 0 of a program has printed; each job runs once. `options` are for `run`."""
        key = workers, program, arguments, options, *variables.items()
        if key not in self.known:
            script = str(HERE / "programs" / program)
            command = ["run", "-n", str(workers), *options, script, *arguments]
            self.known[key] = None
            self.known[key] = self.arignote(*command, **variables)
        done = self.known[key]
        assert done is not None, "this job has timed out in an earlier test"
        lines = [line for line in done.stdout.splitlines() if line.startswith("RESULT ")]
        assert lines, f"exit code {done.returncode}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
        return json.loads(lines[0].removeprefix("RESULT "))


@pytest.fixture(scope="session")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> GPUs:
    return GPUs(True, tmp_path_factory.mktemp("simulated"))


@pytest.fixture(
    scope="session", params=[pytest.param("simulated", marks=pytest.mark.simulated_gpu), "real"]
)
def gpus(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> GPUs:
    if request.param == "simulated":
        return request.getfixturevalue("simulated")
    request.getfixturevalue("a_gpu")
    return GPUs(False, tmp_path_factory.mktemp("real"))
