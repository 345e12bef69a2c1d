"""`arignote doctor --hosts` finds faults on emulated hosts that are meant for MPI."""

from __future__ import annotations

import json
import os
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

TESTS = Path(__file__).parents[1]
DOCTOR = shlex.join([sys.executable, "-m", "arignote", "doctor"])


def search_path(*first: Path) -> str:
    """PYTHONPATH: these folders, then what makes torch quick to import."""
    before = os.environ.get("PYTHONPATH", "")
    return os.pathsep.join(filter(None, [*map(str, first), str(TESTS / "support/lean"), before]))


@pytest.mark.slow
@pytest.mark.usefixtures("mpi_allowed")
def test_another_version_and_a_missing_host_are_found(netlab: Any) -> None:
    # h1 mounts another folder over one that Python searches first. It holds a numpy of its own.
    shared, own = netlab.folder / "packages", netlab.folder / "packages-of-h1"
    shared.mkdir()
    installed = own / "numpy-1.0.0.dist-info"
    installed.mkdir(parents=True)
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: numpy\nVersion: 1.0.0\n")
    netlab.environment["PYTHONPATH"] = search_path(shared)
    mount = f"ssh h1 mount --bind {own} {shared}"
    options = "--json --hosts h0:1,h1:1,h9:1 --timeout 90 --set launch.launcher=mpirun"
    command = f"{mount} && exec {DOCTOR} {options}"
    ended = netlab("2", "1gbit", "--", "sh", "-c", command, code=1)
    found = json.loads(ended.out)
    assert [found["hosts"][host]["node"] for host in ("h0", "h1")] == ["h0", "h1"]
    assert found["hosts"]["h9"] is None
    assert any(line.startswith("h9 cannot be used: ") for line in found["advice"])
    version = found["hosts"]["h0"]["software"]["numpy"]
    wanted = (
        f"on h1, numpy is 1.0.0, but on h0 it is {version}. "
        "Install the same environment on all hosts."
    )
    assert wanted in found["advice"]
