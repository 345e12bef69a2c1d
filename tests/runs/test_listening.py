"""The addresses on which the processes of a run listen."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import psutil
import pytest

JOINS = """
import time
from pathlib import Path
from mpi4py import MPI

MPI.COMM_WORLD.Barrier()
Path(f"joined-{MPI.COMM_WORLD.rank}").touch()
time.sleep(3600)
"""
LOOPBACK = ("0100007F", "00000000000000000000000001000000")


@pytest.mark.parametrize(
    "mpi_cli", ["openmpi", pytest.param("mpich", marks=pytest.mark.slow)], indirect=True
)
def test_a_run_on_one_host_listens_on_loopback_only(mpi_cli: Any, wait_until: Any) -> None:
    (mpi_cli.folder / "joins.py").write_text(JOINS)
    process = mpi_cli.start("run", "-n", "4", "joins.py")
    launcher = psutil.Process(process.pid)

    def places() -> list[str]:
        return [at for p in launcher.children(recursive=True) for at in listening(p)]

    try:
        joined = lambda: len(list(mpi_cli.folder.glob("joined-*"))) == 4  # noqa: E731
        wait_until(joined, "workers that have joined")
        # The launchers of both MPIs do listen.
        assert places()
        wait_until(lambda: {at.partition(":")[0] for at in places()} <= {*LOOPBACK}, "loopback")
    finally:
        process.terminate()
        process.communicate()


def listening(process: psutil.Process) -> list[str]:
    """Address and port, in the kernel's digits, of each listening TCP socket that it has open."""
    files = [file.readlink() for file in Path(f"/proc/{process.pid}/fd").iterdir()]
    tables = [Path("/proc/net", name).read_text().splitlines()[1:] for name in ("tcp", "tcp6")]
    sockets = [line.split() for table in tables for line in table]
    return [s[1] for s in sockets if s[3] == "0A" and Path(f"socket:[{s[9]}]") in files]
