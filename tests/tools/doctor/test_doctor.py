"""`arignote doctor`: its MPI job and its advice."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from arignote.base import topology
from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.launch.command import NO_MPI, Launched
from arignote.launch.flavors.base import Direct
from arignote.launch.network_check import interface_to, slow_links
from arignote.tools.doctor import checks as doctor

JOB = (
    '{"processes": 2, "thread level": "MULTIPLE", "ULFM": "no", "CUDA-aware": "no", "binding": ""}'
)


def test_this_machine():
    found = doctor.examine(Launch(), timeout_seconds=120)
    assert (found.mpi["processes"], found.mpi["thread level"]) == (2, "MULTIPLE")
    assert {"launcher", "ULFM", "CUDA-aware", "binding"} <= set(found.mpi)
    [host] = found.hosts.values()
    assert host.memory_gib >= host.free_memory_gib > 0
    assert interface_to("127.0.0.1", host.addresses) == "lo"


@pytest.fixture
def fake(facts, monkeypatch):
    """Fake answers of hosts and of the MPI job; nothing is started."""
    answers = SimpleNamespace(hosts={}, job=JOB, started=[])

    def prepare(settings, command):
        answers.started.append(settings)
        return Launched(command, {}, Direct(), {})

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


def test_machines_with_the_same_hostname_are_named_instead_of_starting_mpi(fake, facts):
    fake.hosts = {f"h{n}": facts(addresses={"eth0": [f"10.0.0.{n}"]}) for n in (0, 1)}
    [line] = advice(hosts=["h0:1", "h1:1"], workers=2)
    assert line.startswith("h0 and h1 are different machines with the same hostname, h. MPI")
    assert len(fake.started) == 1  # Only to find the environment variables for the host check.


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
        (JOB.replace('s": 2', 's": 1'), "mpirun started 2 processes, but MPI_COMM_WORLD"),
        (
            JOB.replace("MULTIPLE", "SINGLE"),
            "this MPI library does not support MPI_THREAD_MULTIPLE",
        ),
        ("unusable (segmentation fault)", "a test job with 2 processes under mpirun failed: unu"),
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
    assert advice(launcher="mpirun") == advice(hosts=["a", "b"], workers=2) == [NO_MPI]
    # One machine trains without it.
    found = doctor.examine(Launch(), timeout_seconds=1)
    assert (found.advice, found.notes[0][:20]) == ([], "MPI is not installed")


def test_gpus_without_a_cuda_aware_mpi(fake, facts):
    fake.hosts["h0"] = facts(gpus=[{"name": "H100"}])
    [line] = advice(hosts=["h0:2"], workers=2)
    assert line.startswith("this MPI library is not CUDA-aware")


def test_links_between_hosts(fake):
    link = '{"first": 0, "second": 2, "there_mbit": 9, "back_mbit": 8, "latency_us": 7}'
    fake.job = JOB.replace('s": 2', f's": 3, "links": [{link}]')
    found = doctor.examine(Launch(hosts=["a", "b", "c"], workers=3), timeout_seconds=1)
    assert [(link.first, link.second, link.back_mbit) for link in found.links] == [("a", "c", 8)]
    assert (found.links_left_out, "links" in found.mpi) == (2, False)
    assert found.advice[0].startswith(
        "the link between a and c runs at 8 Mbit/s, which is below 500"
    )


@pytest.mark.parametrize(
    ("ab", "ac", "bc", "lines"),
    [
        (900, 1000, 950, []),
        (9000, 100, 100, ["c reaches at most 100 Mbit/s, while the other hosts reach 9000 Mbit/s"]),
        (
            9000,
            1000,
            9000,
            [
                "the link between a and c runs at 1000 Mbit/s, although both hosts reach 9000 "
                "Mbit/s with other hosts"
            ],
        ),
        (
            90,
            80,
            90,
            [
                "the link between a and c runs at 80 Mbit/s, which is below 500 Mbit/s "
                "(also true of 2 other links)"
            ],
        ),
    ],
)
def test_slow_links(ab, ac, bc, lines):
    found = slow_links({("a", "b"): ab, ("a", "c"): ac, ("b", "c"): bc})
    assert [line.partition(". ")[0] for line in found] == lines


def test_clocks_routes_gpus_and_threads(fake, facts):
    fake.job = JOB.replace('"no", "binding"', '"yes", "clocks": [0, -2.5], "binding"')
    fake.hosts["b"] = facts(ways={"a": "lo"}, gpus=[{"name": "H100"}], cores=2)
    assert [line.partition(". ")[0] for line in advice(hosts=["a", "b"], workers=2, threads=4)] == [
        "the clock on b is 2.5 s behind the clock on a",
        "on b, the hostname a resolves to the host itself",
        "b has H100, but a has no GPU",
        "b has only 2 cores for 1 x 4 threads",
    ]


@pytest.mark.parametrize(
    ("value", "missing"), [("ib0,eth0", 0), ("10.0.0.0/24", 0), ("eth", 1), ("10.0.1.0/24", 1)]
)
def test_a_named_interface(fake, facts, value, missing):
    fake.hosts["a"] = facts(addresses={"eth0": ["10.0.0.7"]})
    lines = advice(
        hosts=["a:2"], workers=2, mpirun_arguments=["--mca", "btl_tcp_if_include", value]
    )
    assert [line.partition(", which")[0] for line in lines] == missing * [
        f"btl_tcp_if_include selects the network interface {value}"
    ]


def test_sockets_nodes_and_their_gpus(tmp_path, monkeypatch):
    files = {"pci/3b/class": "0x030200", "pci/3b/vendor": "0x10de", "pci/3b/numa_node": "1"}
    for n in "01":
        files[f"cpu/cpu{n}/topology/physical_package_id"] = files[f"node/node{n}/cpu{n}"] = n
        files[f"node/node{n}/meminfo"] = "MemTotal:  2097152 kB\nMemFree:  1048576 kB"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path)
    monkeypatch.setattr(topology, "_PCI", tmp_path / "pci")
    monkeypatch.setattr(topology, "allowed_cpus", lambda: frozenset({0, 1}))
    assert topology.describe_topology() == {
        "topology": "sockets: 2, NUMA nodes: 2, cores: 2 (CPUs 0-1)",
        "node 0": "cores: 1 (CPUs 0); 1.0 of 2.0 GiB free",
        "node 1": "cores: 1 (CPUs 1); 1.0 of 2.0 GiB free; NVIDIA GPU 3b",
    }


def test_every_pair_is_measured_unless_the_time_is_over(cli):
    (cli.folder / "links.py").write_text(
        "from mpi4py.MPI import COMM_WORLD as comm\n"
        "import time\n"
        "from arignote.comm.links import measure_clocks, measure_links\n"
        "real, time.time = time.time, lambda: real() + 1000 * comm.rank\n"
        "assert [round(ahead, -3) for ahead in measure_clocks(comm)] == [0, 1000, 2000]\n"
        "time.time = real\n"
        "assert measure_links(comm, 0) == []\n"
        "links = measure_links(comm, 600)\n"
        "assert [(x.pop('first'), x.pop('second')) for x in links] == [(0, 1), (1, 2), (0, 2)]\n"
        "assert all(len(link) == 3 and min(link.values()) > 0 for link in links)\n"
    )
    cli("run", "-n", "3", "links.py")
