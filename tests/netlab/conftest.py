"""The fixtures for emulated hosts."""

from __future__ import annotations

from pathlib import Path

import pytest
from emulated_hosts import Netlab, require_netlab
from ssh_lab import Lab, MpiLab


@pytest.fixture
def netlab_anywhere(tmp_path: Path) -> Netlab:
    """netlab, even if this machine does not permit it."""
    return Netlab(tmp_path)


@pytest.fixture
def netlab(netlab_anywhere: Netlab) -> Netlab:
    """netlab; skips the test if this machine does not permit it."""
    require_netlab()
    return netlab_anywhere


@pytest.fixture
def mpi_allowed(netlab: Netlab) -> None:
    """Allow the commands that netlab runs to use MPI on remote hosts."""
    netlab.environment["ARIGNOTE_CONNECT"] = "direct"


@pytest.fixture
def lab(netlab: Netlab) -> Lab:
    """Unlike hosts with a real sshd; skips the test if this machine cannot have them."""
    return Lab(netlab)


@pytest.fixture
def mpi_lab(netlab: Netlab) -> MpiLab:
    """Such hosts with MPI, Docker and no firewall."""
    return MpiLab(netlab)
