"""Which interfaces MPI gets, from what the probes on made-up hosts say."""

import json
import os
import socket
import subprocess
import sys
import threading
from ipaddress import IPv4Address, IPv4Interface
from types import SimpleNamespace

import pytest

from arignote.config.settings import Launch
from arignote.launch import host_probe, host_setup
from arignote.launch.command import Launched
from arignote.launch.flavors.base import Direct, Job
from arignote.launch.flavors.mpich import MPICH
from arignote.launch.flavors.openmpi import OpenMPI
from arignote.launch.host_setup import HostSetup
from arignote.launch.network_trial import Probes
from arignote.launch_common.placement import place

DOCKER = "docker0", "172.17.0.1/16", 10000
BTL = "OMPI_MCA_btl_tcp_if_include"


class MadeUp(Probes):
    """Hosts by their interfaces. The last one of each leads to all other networks."""

    def __init__(self, *, blocked=(), settings=(), has_card=False, **hosts):
        self._made_up, self._blocked = hosts, (*blocked, "172.17.0.1")
        self._more = {"port": 7, "word": "", "settings": [*settings], "has_card": has_card}
        super().__init__(dict.fromkeys(hosts), "start")

    def _ask(self, questions):
        return {name: self._answer(name, question) for name, question in questions.items()}

    def _answer(self, name, question):
        own = self._made_up[name]
        if question == "start":
            interfaces = [dict(zip(("name", "address", "mbit"), one, strict=True)) for one in own]
            return {"node": name, "folder": "/", "interfaces": interfaces, **self._more}
        if question and isinstance(question[0], list):
            return ["timed out" * (target in self._blocked) for _, target, *_ in question]
        addresses = [IPv4Interface(address) for _, address, _ in own]
        return [
            str(next((a for a in addresses if IPv4Address(to) in a.network), addresses[-1]).ip)
            for to in question
        ]


def choose(probes, names="ab", chosen=(), mpi=host_setup.OPEN_MPI):
    return host_setup._choose(probes, list(names), chosen, mpi)


def names_in(setup):
    return [variables[BTL] for variables in setup.variables.values()]


@pytest.fixture(autouse=True)
def launcher_is_a(monkeypatch):
    monkeypatch.setattr(host_setup, "platform", SimpleNamespace(node=lambda: "a"))


WIFI_AND_CABLE = {
    "a": [DOCKER, ("wlan0", "192.168.1.2/24", 0), ("eno1", "10.0.0.1/24", 1000)],
    "b": [DOCKER, ("enp3s0", "10.0.0.2/24", 1000), ("wlp2s0", "192.168.1.3/24", 0)],
}


def test_the_cable_comes_before_wifi_and_docker():
    setup = choose(MadeUp(**WIFI_AND_CABLE))
    assert names_in(setup) == ["eno1", "enp3s0"]
    assert setup.variables["b"]["MASTER_ADDR"] == "10.0.0.1"
    assert (setup.problem, [*map(str, setup.daemons)]) == ("", ["10.0.0.1/24", "10.0.0.2/24"])


def test_a_blocked_cable_gives_way_and_is_named_if_nothing_works():
    assert names_in(choose(MadeUp(blocked=["10.0.0.2"], **WIFI_AND_CABLE))) == ["wlan0", "wlp2s0"]
    setup = choose(MadeUp(blocked=["10.0.0.2", "192.168.1.3"], **WIFI_AND_CABLE))
    assert setup.problem.startswith("a cannot reach port 7 on b at 10.0.0.2 (enp3s0): timed out")
    assert not (setup.variables or setup.daemons)


def test_hosts_behind_a_router_of_which_one_has_docker():
    probes = MadeUp(a=[DOCKER, ("eth0", "10.1.0.1/24", 1000)], b=[("ens4", "10.2.0.1/24", 1000)])
    assert names_in(choose(probes)) == ["eth0", "ens4"]


def test_hosts_that_only_have_the_same_address():
    assert "(a has 172.17.0.1 (docker0), b has" in choose(MadeUp(a=[DOCKER], b=[DOCKER])).problem


@pytest.mark.parametrize(
    ("names", "mpi", "is_named"),
    [
        (["gpu.a.test", "gpu.b.test"], host_setup.OPEN_MPI, True),
        (["gpu", "gpu.b.test"], host_setup.OPEN_MPI, True),
        (["gpu.a.test", "gpu.b.test"], host_setup.MPICH, False),
        (["gpu1.a.test", "gpu2.a.test"], host_setup.OPEN_MPI, False),
        (["10.0.0.1", "10.0.0.2"], host_setup.OPEN_MPI, False),
    ],
)
def test_hostnames_that_differ_only_in_their_domain(names, mpi, is_named):
    probes = MadeUp(**dict(zip(names, WIFI_AND_CABLE.values(), strict=True)))
    problem = choose(probes, names, mpi=mpi).problem
    assert "same hostname apart from the domain" in problem if is_named else not problem


def test_a_launcher_without_workers_does_not_keep_them_off_their_fast_network():
    hosts = {
        name: [("fast", f"10.9.0.{n}/24", 25000), ("slow", f"10.0.0.{n}/24", 1000)]
        for n, name in ((2, "b"), (3, "c"))
    }
    probes = MadeUp(**hosts, a=[("eth0", "10.0.0.1/24", 100)])
    setup = choose(probes, "bc")
    assert names_in(setup) == ["fast", "fast"]
    assert [str(one.ip) for one in setup.daemons] == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


@pytest.mark.parametrize(("has_card", "devices"), [(False, "enp3s0"), (True, None)])
def test_ucx_keeps_its_card(has_card, devices):
    own = choose(MadeUp(has_card=has_card, **WIFI_AND_CABLE), mpi=host_setup.MPICH).variables["b"]
    assert (own["FI_TCP_IFACE"], own.get("UCX_NET_DEVICES")) == ("enp3s0", devices)


def test_a_choice_for_another_mpi_does_not_count():
    setup = choose(MadeUp(**WIFI_AND_CABLE), chosen=["FI_TCP_IFACE=wlan0", "HYDRA_IFACE=wlan0"])
    assert setup.variables and setup.daemons and not setup.doubt


def test_a_choice_of_the_user_on_any_host_stays():
    setup = choose(MadeUp(settings=["btl_tcp_if_exclude = lo in x.conf"], **WIFI_AND_CABLE))
    assert not setup.variables and setup.daemons
    assert (
        "btl_tcp_if_exclude = lo in x.conf. Without that setting, MPI would use eno1 and"
        in setup.doubt
    )
    setup = choose(MadeUp(**WIFI_AND_CABLE), chosen=["PRTE_MCA_prte_if_include=wlan0"])
    assert setup.variables and not setup.daemons


def test_choices_are_found_in_variables_arguments_and_files(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/site.conf").write_text("# btl_tcp_if_include = eth0\nbtl = ^uct\n")
    (tmp_path / "tuned").write_text("btl_tcp_if_exclude = lo  # why\n")

    def found(*arguments, **variables):
        return host_probe.chosen_interfaces([f"{tmp_path}/bin/mpirun", *arguments], variables)

    assert found("--tag-output", SETTINGS="btl_tcp_if_include -iface") == []
    assert found(UCX_NET_DEVICES="eth1") == ["UCX_NET_DEVICES=eth1"]
    assert found("--mca", "btl_tcp_if_include", "eth1")[0] == "btl_tcp_if_include eth1"
    assert found("-iface", "eth1") == ["-iface eth1"]
    assert len(found("--tune", f"{tmp_path}/tuned")) == 1
    (tmp_path / "tuned").rename(tmp_path / "etc/site.conf")
    assert found() == [f"btl_tcp_if_exclude = lo   in {tmp_path}/etc/site.conf"]


def test_only_the_probe_itself_counts_as_an_answer():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        threading.Thread(target=host_probe._answer, args=(listener, "word"), daemon=True).start()
        assert host_probe._dial("127.0.0.2", "127.0.0.1", port, "word") == ""
        assert "a different program" in host_probe._dial("127.0.0.1", "127.0.0.1", port, "other")
        listener.shutdown(socket.SHUT_RDWR)
    assert host_probe._dial("127.0.0.1", "127.0.0.1", port, "word") == "Connection refused"


def launched_with(setup, flavor, command=("py",)):
    job = Job("run", place(Launch(hosts=["a:1", "b:1"], workers=2)), False, command)
    return setup.given_to(Launched([], {}, flavor, {}, job=job))


def test_the_daemons_get_their_network():
    one, routed = (tuple(map(IPv4Interface, ("10.0.0.1/24", f"10.{n}.0.2/24"))) for n in (0, 1))
    argv = launched_with(HostSetup(daemons=one), OpenMPI()).argv
    assert argv[:2] == ["env", "PRTE_MCA_prte_if_include=10.0.0.0/24"]
    assert "if_include" not in " ".join(launched_with(HostSetup(daemons=routed), OpenMPI()).argv)
    assert "-localhost 10.0.0.1" in " ".join(launched_with(HostSetup(daemons=routed), MPICH()).argv)


@pytest.mark.parametrize(
    ("chosen", "left_out"),
    [
        ({}, []),
        ({"OMPI_MCA_btl_tcp_disable_family": "4"}, ["btl_tcp_disable_family"]),
        ({"PRTE_MCA_prte_launch_agent": "mine"}, ["launch_agent"]),
        ({"PMIX_MCA_pif": "posix_ipv4"}, ["PMIX_MCA_pif", "launch_agent"]),
    ],
)
def test_open_mpi_keeps_to_ipv4_unless_the_user_has_set_that(chosen, left_out):
    lines = host_probe.chosen_interfaces(["/nowhere/bin/mpirun"], chosen)
    setup = choose(MadeUp(**WIFI_AND_CABLE), chosen=lines)
    command = " ".join(launched_with(setup, OpenMPI()).argv)
    names = "btl_tcp_disable_family", "PMIX_MCA_pif", "launch_agent", "btl_tcp_if_include"
    assert [name for name in names if name not in command] == left_out
    assert "family" not in str(choose(MadeUp(**WIFI_AND_CABLE), mpi=host_setup.MPICH).variables)


def test_a_worker_gets_what_is_meant_for_its_host_unless_it_is_set(tmp_path):
    here = os.uname().nodename
    variables = {here: {"A": "ours", "B": "ours"}, "other": {"C": "theirs"}}
    setup = HostSetup(variables=variables, folders={here: str(tmp_path)})
    show = "import json, os; print(json.dumps([os.getcwd(), *map(os.getenv, 'ABC')]))"
    argv = launched_with(setup, Direct(), (sys.executable, "-c", show)).argv
    printed = subprocess.check_output(argv, env={"B": "the user's"})
    assert json.loads(printed) == [str(tmp_path), "ours", "the user's", None]
