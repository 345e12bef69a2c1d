"""Which communicator a process gets, and how workers without MPI find each other."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist
from torch_launch import pretend_process_group

from arignote.base.errors import LostWorkerError, UserError
from arignote.comm import gloo, mpi
from arignote.comm.process_groups import open_communicator
from arignote.comm.rendezvous import Rendezvous, host_names, wait_for_workers
from arignote.comm.serial import SerialCommunicator

TORCH = {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
TORCHRUN = TORCH | {"TORCHELASTIC_RUN_ID": "none", "GROUP_WORLD_SIZE": "2"}
ONE_EACH = TORCHRUN | {"WORLD_SIZE": "2"}
STANDALONE = TORCHRUN | {"RANK": "0", "WORLD_SIZE": "1", "GROUP_WORLD_SIZE": "1"}
ONE_TASK = {"SLURM_STEP_NUM_TASKS": "1"}
SRUN = {"SLURM_STEP_NUM_TASKS": "2"}
PMIX = SRUN | {"PMIX_RANK": "0"}
MPIRUN = {"OMPI_COMM_WORLD_SIZE": "2"}


@pytest.fixture
def chosen(monkeypatch):
    monkeypatch.setattr(
        gloo, "join_gloo", lambda rendezvous, _: f"gloo {rendezvous.rank}/{rendezvous.size}"
    )
    monkeypatch.setattr(mpi, "join_mpi", lambda expected_size, **_: f"mpi {expected_size}")

    def choose(variables):
        with monkeypatch.context() as patch:
            patch.setattr(os, "environ", variables)
            comm = open_communicator(1.0)
        return "serial" if isinstance(comm, SerialCommunicator) else comm

    return choose


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "serial"),
        ({"WORLD_SIZE": "4"}, "serial"),
        (TORCH, "gloo 1/4"),
        (TORCH | {"ARIGNOTE_WORKERS": "4"}, "mpi 4"),
        (TORCH | {"ARIGNOTE_WORKERS": "1"}, "serial"),
        (TORCH | MPIRUN, "mpi None"),
        (TORCH | PMIX, "mpi 2"),
        (TORCH | SRUN, "gloo 1/4"),
        (SRUN, "mpi 2"),
        (SRUN | {"PMI_SIZE": "2"}, "mpi 2"),
        (MPIRUN | {"SLURM_STEP_NUM_TASKS": "1"}, "mpi None"),
        (SRUN | {"RANK": "0", "WORLD_SIZE": "2"}, "mpi 2"),
        (TORCHRUN | PMIX, "gloo 1/4"),
        (TORCHRUN | MPIRUN, "gloo 1/4"),
        (TORCHRUN | PMIX | {"LOCAL_WORLD_SIZE": "1"}, "gloo 1/4"),
        (STANDALONE, "serial"),
        (STANDALONE | PMIX, "mpi 2"),
        (STANDALONE | MPIRUN, "mpi None"),
        (STANDALONE | SRUN, "mpi 2"),
        (ONE_EACH | PMIX, "mpi 2"),
        (ONE_EACH | MPIRUN, "mpi None"),
        (ONE_EACH | SRUN, "gloo 1/2"),
        (ONE_EACH | SRUN | {"PMI_SIZE": "2", "PMI_FD": "9"}, "gloo 1/2"),
        (ONE_EACH | ONE_TASK, "gloo 1/2"),
        (TORCHRUN | ONE_TASK, "gloo 1/4"),
    ],
)
def test_the_launchers_decide(chosen, capsys, variables, expected):
    assert chosen(variables) == expected
    assert capsys.readouterr().err == ""


def test_the_only_task_of_srun_is_alone_unless_it_has_a_process_group(chosen, capsys, monkeypatch):
    assert chosen(TORCH | ONE_TASK) == "serial"
    assert "WORLD_SIZE is 4, but srun started only one task" in capsys.readouterr().err
    pretend_process_group(monkeypatch, 2, 3)
    assert chosen(TORCH | ONE_TASK) == "gloo 2/3"


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"MASTER_ADDR": ""}, "WORLD_SIZE is 4, but MASTER_ADDR is not set"),
        ({"RANK": "first"}, "RANK must be an integer, but got 'first'"),
    ],
)
def test_wrong_variables(chosen, change, words):
    with pytest.raises(UserError, match=words):
        chosen(TORCH | change)


def start(store, ranks, seconds=60.0):
    """Start the rendezvous on some of three workers; return the future of each."""
    with ThreadPoolExecutor(3) as pool:
        return [
            pool.submit(wait_for_workers, Rendezvous(rank, 3, store=store), seconds)
            for rank in ranks
        ]


def test_each_start_has_new_keys_and_names_who_is_missing():
    store = dist.HashStore()
    for _ in range(2):
        members = [one.result() for one in start(store, [2, 1, 0])]
        parts = [one.store for one in members]
        assert [peer.rank for peer in members[0].peers] == [0, 1, 2]
        assert len({peer.host for peer in members[0].peers}) == 1
        assert not parts[0].check(["address"])
        parts[1].set("address", "here")
        assert parts[2].get("address") == b"here"
    for ranks, missing in (([0], "worker 1, worker 2"), ([1, 2], "worker 0")):
        for one in start(store, ranks, 0.1):
            words = f"^{missing} did not join the run within .* reaches the script's first call"
            with pytest.raises(LostWorkerError, match=words):
                one.result()


@pytest.mark.parametrize("restarts", ["0", "1"])
def test_under_our_launcher_nobody_is_sent_to_check_its_work(monkeypatch, tmp_path, restarts):
    monkeypatch.setenv("ARIGNOTE_CONTROL", str(tmp_path))
    monkeypatch.setenv("ARIGNOTE_RULE", "auto")
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", restarts)
    (one,) = start(dist.HashStore(), [0], 0.1)
    with pytest.raises(LostWorkerError, match="A host may still be starting") as raised:
        one.result()
    assert "torchrun" not in str(raised.value) and "ARIGNOTE_" not in str(raised.value)


def test_a_store_that_cannot_be_used(monkeypatch):
    with pytest.raises(UserError, match="rank 3 is out of range for 3 workers"):
        wait_for_workers(Rendezvous(3, 3), 1.0)
    with pytest.raises(UserError, match=r"^rendezvous failed: .*port number missing"):
        wait_for_workers(Rendezvous(1, 3, "tcp://127.0.0.1"), 1.0)

    def unreachable(*_, **__):
        raise dist.DistNetworkError("timed out\nand a traceback")

    monkeypatch.setattr("arignote.comm.rendezvous.dist.rendezvous", unreachable)
    with pytest.raises(LostWorkerError, match=r"\(timed out\)\. Check .* MASTER_PORT\.$"):
        wait_for_workers(Rendezvous(1, 3, timeout=timedelta(seconds=1)), 1.0)


def test_an_interface_that_does_not_exist(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "none0")
    with pytest.raises(UserError, match=r"cannot connect .*none0.*set GLOO_SOCKET_IFNAME"):
        gloo.join_gloo(Rendezvous(0, 1, store=dist.HashStore()), 1.0)


def test_systems_with_one_host_name_get_different_names():
    hosts = [("a", "x"), ("b", "y"), ("a", "z"), ("a", "x"), ("a", "z")]
    assert host_names(hosts) == ["a", "b", "a#2", "a", "a#2"]
