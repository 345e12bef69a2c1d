"""`arignote doctor`: its MPI job and its advice."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from arignote.config.settings import Launch
from arignote.errors import UserError
from arignote.launch import doctor
from arignote.launch.command import NO_MPI

JOB = (
    '{"processes": 2, "thread level": "MULTIPLE", "ULFM": "no", "CUDA-aware": "no", "binding": ""}'
)


def test_this_machine():
    found = doctor.examine(Launch(), timeout_seconds=120)
    assert (found.mpi["processes"], found.mpi["thread level"]) == (2, "MULTIPLE")
    assert {"launcher", "ULFM", "CUDA-aware", "binding"} <= set(found.mpi)


@pytest.fixture
def fake(facts, monkeypatch):
    """Fake answers of hosts and of the MPI job; nothing is started."""
    answers = SimpleNamespace(hosts={}, job=JOB, started=[])

    def prepare(settings, command):
        answers.started.append(settings)
        return SimpleNamespace(argv=command, environment={}, forwarded={})

    def ask(hosts, environment, **options):
        return {host: answers.hosts.get(host, facts()) for host in hosts}

    launcher = SimpleNamespace(program="mpirun", version="MPI 1")
    monkeypatch.setattr(doctor, "find_launcher", lambda settings: launcher)
    monkeypatch.setattr(doctor, "prepare", prepare)
    monkeypatch.setattr(doctor, "ask_hosts", ask)
    monkeypatch.setattr(doctor, "run_child", lambda *arguments: answers.job)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    return answers


def advice(**settings):
    return doctor.examine(Launch(**settings), timeout_seconds=1).advice


def test_two_processes_run_here_and_one_on_each_of_several_hosts(fake):
    assert advice() == []
    assert fake.started[-1].workers == 2
    assert advice(hosts=["h0:4", "h1:4"], workers=8) == []
    assert fake.started[-1].hosts == ["h0:1", "h1:1"]


def test_without_all_hosts_no_job_is_started(fake):
    fake.hosts["h1"] = "h1 did not answer"
    found = doctor.examine(Launch(hosts=["h0", "h1"], workers=2), timeout_seconds=1)
    assert (found.hosts["h1"], found.mpi, found.advice) == (None, {}, ["h1 did not answer"])


@pytest.mark.parametrize(
    ("job", "line"),
    [
        (JOB.replace('s": 2', 's": 1'), "2 processes under mpirun have an MPI_COMM_WORLD of"),
        (JOB.replace("MULTIPLE", "SINGLE"), "this MPI has no THREAD_MULTIPLE"),
        ("unusable (segmentation fault)", "2 processes under mpirun: unusable (segmentation"),
    ],
)
def test_a_broken_mpi(fake, job, line):
    fake.job = job
    [found] = advice()
    assert found.startswith(line)


def test_no_mpi(fake, monkeypatch):
    def none(settings):
        raise UserError(NO_MPI)

    monkeypatch.setattr(doctor, "find_launcher", none)
    assert advice() == [NO_MPI]


def test_gpus_without_a_cuda_aware_mpi(fake, facts):
    fake.hosts["h0"] = facts(gpus=[{"name": "H100"}])
    [line] = advice(hosts=["h0:2"], workers=2)
    assert line.startswith("this MPI is not CUDA-aware")


def test_links_between_hosts(fake):
    link = '{"first": 0, "second": 2, "there_mbit": 9, "back_mbit": 8, "latency_us": 7}'
    fake.job = JOB.replace('s": 2', f's": 3, "links": [{link}]')
    found = doctor.examine(Launch(hosts=["a", "b", "c"], workers=3), timeout_seconds=1)
    assert [(link.first, link.second, link.back_mbit) for link in found.links] == [("a", "c", 8)]
    assert (found.links_left_out, "links" in found.mpi) == (2, False)


def test_every_pair_is_measured_unless_the_time_is_over(cli):
    (cli.folder / "links.py").write_text(
        "from mpi4py.MPI import COMM_WORLD as comm\n"
        "from arignote.comm.links import measure_links\n"
        "assert measure_links(comm, 0) == []\n"
        "links = measure_links(comm, 600)\n"
        "assert [(x.pop('first'), x.pop('second')) for x in links] == [(0, 1), (1, 2), (0, 2)]\n"
        "assert all(len(link) == 3 and min(link.values()) > 0 for link in links)\n"
    )
    cli("run", "-n", "3", "links.py")
