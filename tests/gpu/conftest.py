"""Tests of GPUs. The fixture `real` has torch's real CUDA build, and `gpus` also the simulation.

`make test-cuda` runs that build on the stand-in. `scripts/test-gpu` runs it on real GPUs, without
the fixtures of the other tests.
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
HAS_STAND_IN = "cuda_stand_in" in sys.modules
STAND_IN = {"PYTORCH_STAND_IN_GPUS": "4", "PYTORCH_STAND_IN_DELAY_MS": "0.2"}
"""With this delay the streams fall behind the host, so a missing wait gives wrong values."""


def pytest_configure(config: pytest.Config) -> None:
    for marker in ("cold", "real_gpu", "simulated_gpu", "slow"):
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
    def are_cpus(self) -> bool:
        """Whether they round as CPUs do, and count their waits."""
        return self.is_simulated or HAS_STAND_IN

    @property
    def count(self) -> int:
        return 4 if self.are_cpus else accelerator.count()

    def arignote(self, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        environment = os.environ | (STAND_IN if HAS_STAND_IN else {}) | variables
        if self.is_simulated:
            paths = [str(HERE / "simulated"), os.environ.get("PYTHONPATH", "")]
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        return subprocess.run(
            [sys.executable, "-m", "arignote", *arguments],
            cwd=self.folder,
            env=environment,
            capture_output=True,
            text=True,
            # `scripts/test-gpu` has no other limit for a hang.
            timeout=800,
            check=False,
        )

    def run_once(
        self,
        workers: int,
        program: str,
        *arguments: str,
        options: tuple[str, ...] = (),
        **variables: str,
    ) -> subprocess.CompletedProcess[str]:
        """Run a program with `arignote run` and its `options`, or reuse an identical run."""
        key = workers, program, arguments, options, *variables.items()
        if key not in self.known:
            script = str(HERE / "programs" / program)
            command = ["run", "-n", str(workers), *options, script, *arguments]
            self.known[key] = None
            self.known[key] = self.arignote(*command, **variables)
        done = self.known[key]
        assert done is not None, "this job has timed out in an earlier test"
        return done

    def job(self, workers: int, program: str, *arguments: str, **named: Any) -> dict[str, Any]:
        """Run a program like `run_once`, and return its results."""
        return self.result_of(self.run_once(workers, program, *arguments, **named))

    @staticmethod
    def result_of(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
        """Return the results that worker 0 has printed."""
        lines = [line for line in done.stdout.splitlines() if line.startswith("RESULT ")]
        assert lines, f"exit code {done.returncode}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
        assert "Traceback" not in done.stderr, done.stderr[-4000:]
        return json.loads(lines[0].removeprefix("RESULT "))


@pytest.fixture(scope="session")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> GPUs:
    return GPUs(True, tmp_path_factory.mktemp("simulated"))


@pytest.fixture(scope="session")
def real(a_gpu: None, tmp_path_factory: pytest.TempPathFactory) -> GPUs:
    return GPUs(False, tmp_path_factory.mktemp("real"))


@pytest.fixture(
    scope="session", params=[pytest.param("simulated", marks=pytest.mark.simulated_gpu), "real"]
)
def gpus(request: pytest.FixtureRequest) -> GPUs:
    return request.getfixturevalue(request.param)
