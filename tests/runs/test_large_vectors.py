"""Vectors that are longer than MPI can count travel in pieces."""

from pathlib import Path

import psutil
import pytest

PROGRAM = str(Path(__file__).parents[1] / "support/worker_checks" / "large_vectors.py")
pytestmark = pytest.mark.slow


def test_in_many_pieces(mpi_cli):
    assert mpi_cli("run", "-n", "2", PROGRAM, "400004", "30001").out.count("right") == 2


@pytest.mark.quiet  # Other tests could take the memory that it needs.
def test_more_than_two_gib(cli):
    if psutil.virtual_memory().available < 10 * 2**30:
        pytest.skip("this needs 10 GiB of memory")
    ended = cli("run", "-n", "2", PROGRAM, str(2**31 + 4100))
    assert ended.out.count("right") == 2
