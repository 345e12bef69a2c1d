"""Which interfaces NCCL would take, and their trial. tests/netlab has broken networks."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from thread_communicator import run_threads, thread_comms

from arignote.base import accelerator, network
from arignote.comm import nccl_setup, ports
from arignote.comm.interfaces import Endpoint

ADDRESSES = {
    "lo": ["127.0.0.1", "::1"],
    "veth1": ["fe80::1"],
    "docker0": ["172.17.0.1"],
    "eth1": ["192.168.0.1", "fd00::1"],
    "eth10": ["192.168.1.1"],
    "ib0": [],
}


@pytest.fixture
def host(monkeypatch, tmp_path):
    monkeypatch.setattr(network, "interface_addresses", lambda: ADDRESSES)
    monkeypatch.setattr(network, "idle_interfaces", lambda: {"eth1"})
    monkeypatch.setattr(accelerator, "nccl_version", lambda: "2.27.3")
    monkeypatch.setattr(nccl_setup, "_INFINIBAND", tmp_path / "infiniband")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "")


def chosen():
    return " ".join(one.interface for one in nccl_setup.own_endpoints("a", "") if one.address)


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("", "eth1 eth10 veth1"),
        ("eth1", "eth1 eth10"),
        ("=eth1,lo", "lo eth1"),
        ("^lo,eth", "docker0 veth1"),
        ("^=lo,eth1", "docker0 eth10 veth1"),
        ("ib", ""),
    ],
)
def test_patterns(host, monkeypatch, pattern, expected):
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", pattern)
    assert chosen() == expected


def test_a_newer_version_with_infiniband(host, monkeypatch, tmp_path):
    monkeypatch.setattr(accelerator, "nccl_version", lambda: "2.28.3")
    (tmp_path / "infiniband").mkdir()
    assert chosen() == "eth10"


def test_variables_override_the_file(host, monkeypatch, tmp_path):
    (tmp_path / "conf").write_text("NCCL_SOCKET_IFNAME=lo\nNCCL_SOCKET_FAMILY=AF_INET6\n")
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "conf"))
    assert chosen() == "veth1 eth1"


def trial(hosts):
    def work(comm):
        own = [Endpoint(hosts[comm.rank], "lo", "127.0.0.1", "lo")]
        return ports.unreachable(own, comm.rank, lambda name, x: comm.allgather_object(x, name))

    return run_threads(thread_comms(len(hosts)), work)


def test_hosts_that_reach_each_other():
    assert trial("aabc") == [{}] * 4


def test_all_workers_learn_of_a_failure_but_one_host_tries_nothing(monkeypatch):
    monkeypatch.setattr(ports, "_dial", lambda offer: "refused" * (offer["worker"] == 0))
    for found in trial("aabc"):
        (line,) = found.values()
        assert line.startswith("b, c cannot reach port ")
    assert trial("aa") == [{}] * 2


def test_a_proxy_that_accepts_the_connection_does_not_count():
    with socket.create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor(1) as pool:
        cause = pool.submit(ports._dial, {"place": proxy.getsockname(), "word": "word"})
        proxy.accept()[0].close()
        assert cause.result() == "something else answers there"
