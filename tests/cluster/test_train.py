"""`arignote train` in an allocation: the launcher, the hosts of the workers, the weights."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest
from obstacles import DOCKER

from arignote.engine.faults import VARIABLE, Fault, write_plan

STEPS = 6
TRAIN = ("train", "net.py:Net", "--steps", str(STEPS), "--out", "run")
BY_MPIRUN = ("--set", "launch.launcher=mpirun")
TWO, UNEVEN = "-N 2 -n 2", "-N 2 -n 3"


def started_by(user: Any, within: str, *more: str) -> str:
    """The name of the launcher, and its --mpi."""
    shown = user.arignote("train", "net.py:Net", "--dry-run", *more, within=within)
    (line,) = (x for x in shown.splitlines() if "arignote.launch.forkserver.stub" in x)
    pmi = [word for word in line.split() if word.startswith("--mpi=")]
    return " ".join([os.path.basename(line.split()[0]), *pmi])  # noqa: PTH119


def test_srun_fills_nodes_with_different_numbers_of_tasks(user: Any, undisturbed: Any) -> None:
    assert started_by(user, UNEVEN) == "srun --mpi=pmix"
    user.arignote(*TRAIN, within=UNEVEN)
    assert user.starts("run") == [["h1", "h1", "h2"]]
    assert user.summary("run")["weights_sha256"] == undisturbed(3, STEPS)


def test_mpirun_takes_the_hosts_of_the_allocation(user: Any, undisturbed: Any) -> None:
    assert started_by(user, UNEVEN, *BY_MPIRUN) == "mpirun"
    user.arignote(*TRAIN, *BY_MPIRUN, within=UNEVEN)
    assert user.starts("run") == [["h1", "h1", "h2"]]
    assert user.summary("run")["weights_sha256"] == undisturbed(3, STEPS)


def test_nodes_with_a_number_of_tasks_each(user: Any) -> None:
    shown = user.arignote(
        *("train", "net.py:Net", "--dry-run", *BY_MPIRUN), within="-N 2 --ntasks-per-node=2"
    )
    assert " -n 4 " in shown
    assert " --host h1:2,h2:2 " in shown


@pytest.mark.parametrize("by", [(), BY_MPIRUN])
def test_a_server_takes_one_of_the_tasks(user: Any, by: tuple[str, ...]) -> None:
    user.arignote(*TRAIN, *by, "--rule", "easgd", "--servers", "1", within=UNEVEN)
    (start,) = user.peers("run")
    assert [(p["host"], p.get("kind")) for p in start] == [
        *[("h1", "worker")] * 2,
        ("h2", "server"),
    ]
    assert user.summary("run")["status"] == "finished"


def test_a_heterogeneous_job_is_refused(user: Any) -> None:
    said = user.arignote(*TRAIN, within="-n 1 : -n 2", code=2)
    assert re.search(
        r"error: Slurm job \d+ is a heterogeneous job with 2 components, but a run can only", said
    )
    assert not (user.folder / "run").exists()


def test_mpich_by_srun(mpich_user: Any, undisturbed: Any) -> None:
    assert started_by(mpich_user, UNEVEN) == "srun --mpi=pmi2"
    mpich_user.arignote(*TRAIN, within=UNEVEN)
    assert mpich_user.starts("run") == [["h1", "h1", "h2"]]
    assert mpich_user.summary("run")["weights_sha256"] == undisturbed(3, STEPS)


def test_mpich_by_mpiexec(mpich_user: Any, undisturbed: Any) -> None:
    mpich_user.arignote(*TRAIN, *BY_MPIRUN, within=UNEVEN)
    assert mpich_user.starts("run") == [["h1", "h1", "h2"]]
    assert mpich_user.summary("run")["weights_sha256"] == undisturbed(3, STEPS)


@pytest.mark.parametrize("by", [(), BY_MPIRUN])
def test_a_killed_worker_is_replaced_from_memory(
    user: Any, undisturbed: Any, by: tuple[str, ...]
) -> None:
    write_plan(user.folder, [Fault(0, 1, 4, "update", "before", "kill")])
    user.environment[VARIABLE] = str(user.folder)
    # The step that holds the copies must leave the GPUs to the new workers.
    said = user.arignote(*TRAIN, *by, within=f"{TWO} --gpus-per-task=1")
    assert user.starts("run")[0] == ["h1", "h2"]
    # There is no checkpoint yet.
    assert re.search(r"killed by SIGKILL; training resumed from step [1-4] after", said), said
    assert user.summary("run")["weights_sha256"] == undisturbed(2, STEPS)


@pytest.mark.parametrize(("by", "death"), [((), "SIGSEGV"), (BY_MPIRUN, "SIGKILL")])
def test_a_script_goes_on_from_memory(user: Any, by: tuple[str, ...], death: str) -> None:
    script = str(Path(__file__).parents[1] / "support/worker_checks" / "snapshots.py")
    user.arignote("run", "--out", "undisturbed", *by, script, within=TWO)
    # Each host has its own /dev/shm, so the nodes do not see the launcher's temporary folder.
    user.environment |= {"KILL": "15 45", "DEATH": death, "TMPDIR": "/dev/shm"}
    said = user.arignote("run", "--restarts=2", "--out", "run", *by, script, within=TWO)
    first, second, third = map(int, re.findall(r"from step (\d+)", said))
    assert 0 == first < second <= third, said
    assert user.summary("run")["weights_sha256"] == user.summary("undisturbed")["weights_sha256"]


def test_one_worker_runs_on_the_node_not_on_the_login_host(user: Any) -> None:
    user.arignote(*TRAIN, within="-n 1")
    assert user.starts("run") == [["h1"]]


def test_more_workers_than_tasks_are_refused(user: Any) -> None:
    said = user.arignote(*TRAIN, "-n", "3", within=TWO, code=2)
    assert "arignote: error: requested 3 workers, but Slurm job " in said
    assert "has only 2 slots. Use -n 2, or request more tasks from Slurm.\n" in said
    assert not (user.folder / "run").exists()


def test_several_launchers_by_srun_are_refused(user: Any) -> None:
    said = user.run("srun", "-n", "2", sys.executable, "-m", "arignote", *TRAIN, code=2)
    assert (
        said.count("arignote: error: srun started 2 copies of this command. Run it without srun")
        == 2
    )
    assert not (user.folder / "run").exists()


@pytest.mark.parametrize("who", ["user", "mpich_user"])
def test_nodes_that_run_docker_find_each_other(request: Any, who: str) -> None:
    user, hosts = request.getfixturevalue(who), ("h0", "h1", "h2")
    try:
        for host in hosts:
            user.run("ssh", host, DOCKER)
        user.arignote(*TRAIN, within=TWO)
    finally:
        for host in hosts:
            user.run("ssh", host, "ip link delete docker0; ip link delete container")
    assert user.starts("run") == [["h1", "h2"]]
