"""What the child processes of a worker, or of a launcher, take themselves for."""

from __future__ import annotations

import os
from importlib import import_module
from types import SimpleNamespace

import pytest
from torch_launch import pretend_process_group

import arignote
from arignote.base.errors import UserError
from arignote.session import children
from arignote.session.children import Identity

process = import_module("arignote.session.process")

TORCH = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
OURS = TORCH | {"ARIGNOTE_WORKERS": "2"}
MPIRUN = {"OMPI_COMM_WORLD_SIZE": "2"}
SRUN = {"SLURM_STEP_NUM_TASKS": "2"}


def torchrun(name, size, hosts=1):
    """Return the variables of the last worker of a torchrun."""
    numbers = {"RANK": size - 1, "WORLD_SIZE": size, "GROUP_WORLD_SIZE": hosts}
    numbers["LOCAL_RANK"] = size // hosts - 1
    own = {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_ERROR_FILE": name}
    return TORCH | own | {variable: str(number) for variable, number in numbers.items()}


@pytest.mark.parametrize(
    ("parent", "child", "is_alone"),
    [
        (OURS, torchrun("inner", 1), True),
        (OURS, torchrun("inner", 2), True),
        (MPIRUN, torchrun("inner", 1), True),
        (MPIRUN, torchrun("inner", 2, hosts=2), True),
        (SRUN, torchrun("inner", 1), True),
        (SRUN | torchrun("outer", 2), torchrun("inner", 1), True),
        (torchrun("outer", 2), {}, True),
        (torchrun("outer", 2), torchrun("inner", 2), False),
    ],
)
def test_a_torchrun_of_a_worker_never_joins_its_mpi(monkeypatch, parent, child, is_alone):
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", dict(parent))
        patch.setattr(os, "getpid", lambda: 1)
        children.announce(Identity(1, 2, 1))
        patch.setattr(os, "getpid", lambda: 2)
        os.environ.update(child)
        assert children.is_run_of_its_own() == is_alone


@pytest.fixture
def joins(monkeypatch):
    """Pretend to be a process of multiprocessing; return a list that grows if it joins a run."""
    calls = []

    def join():
        calls.append("join")
        return SimpleNamespace(identity=Identity(5, 8, 1))

    monkeypatch.setattr(process, "_process", None)
    monkeypatch.setattr(process, "process", join)
    monkeypatch.setattr("arignote.script.process.process", join)
    monkeypatch.setattr(children, "_is_of_multiprocessing", lambda: True)
    monkeypatch.setattr(os, "environ", {})
    return calls


def test_a_spawned_worker_has_the_place_of_its_process_group(monkeypatch, joins):
    os.environ.update(torchrun("outer", 2, hosts=2))
    pretend_process_group(monkeypatch, 5, 8)
    assert (arignote.rank(), arignote.size(), joins) == (5, 8, [])
    assert (arignote.local_rank(), joins) == (1, ["join"])


@pytest.mark.parametrize("has_group", [False, True])
def test_a_loader_does_not_join_in_place_of_its_worker(monkeypatch, joins, has_group):
    monkeypatch.setattr("torch.utils.data.get_worker_info", object)
    os.environ.update(TORCH)
    if has_group:
        pretend_process_group(monkeypatch, 1, 2)
    assert (arignote.rank(), arignote.size()) == (1, 2)
    with pytest.raises(UserError, match="was called in a DataLoader worker before"):
        arignote.local_rank()
    os.environ.update(LOCAL_RANK="0")
    assert (arignote.local_rank(), joins) == (0, [])
