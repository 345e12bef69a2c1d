"""Which interfaces NCCL would take, and their trial. tests/netlab has broken networks."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from thread_communicator import run_threads, thread_comms

from arignote.base import accelerator, network
from arignote.comm import interfaces, nccl_setup, ports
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


@pytest.fixture
def card(monkeypatch, tmp_path):
    """The file with the state of an active InfiniBand port."""
    (tmp_path / "infiniband").mkdir()
    state = tmp_path / "cards/mlx5_0/ports/1/state"
    state.parent.mkdir(parents=True)
    state.write_text("4: ACTIVE\n")
    monkeypatch.setattr(nccl_setup.network, "_ADAPTERS", tmp_path / "cards")
    monkeypatch.setattr(nccl_setup, "_VERBS", "libc.so.6")
    return state


def test_a_newer_version_with_infiniband(host, card, monkeypatch):
    monkeypatch.setattr(accelerator, "nccl_version", lambda: "2.28.3")
    assert chosen() == "eth10"


@pytest.mark.parametrize("cause", ["down", "no library", "NCCL_IB_DISABLE=1", "NCCL_NET=Socket"])
def test_a_card_that_nccl_does_not_take(host, card, monkeypatch, cause):
    if cause == "down":
        card.write_text("1: DOWN\n")
    elif cause == "no library":
        monkeypatch.setattr(nccl_setup, "_VERBS", "libmissing.so")
    else:
        monkeypatch.setenv(*cause.split("="))
    assert chosen() == "eth1 eth10 veth1"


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
        assert cause.result() == "a different program answered"


TWO = {"interfaces": ["eth0", "eth1"], "named": "eth"}


@pytest.mark.parametrize(
    ("second", "blocked", "expected"),
    [
        ({}, "", ""),
        ({"version": "2.28.3"}, "", "b has NCCL 2.28.3, but worker 0 on a has NCCL 2.27.3"),
        ({"uses": False}, "", "worker 0 on a would use NCCL, but worker 1 on b would not"),
        ({"card": True}, "", "RoCE on b, but TCP sockets on a. Set NCCL_IB_DISABLE=1"),
        ({}, "eth0", "NCCL uses eth0 on b, but a cannot reach"),
        ({"interfaces": ["ib0", "eth0"]}, "ib0", ""),
        ({"interfaces": ["ib0", "eth0"]}, "ib0 eth0", "NCCL uses eth0 on b, but a cannot reach"),
        ({"interfaces": ["eth0", "eth1"]}, "eth1", ""),
        ({"interfaces": ["eth0", "eth1"], "named": "eth"}, "eth1", "NCCL may also use eth1 on b"),
        (TWO | {"all": {"NCCL_NET": "FasTrak"}}, "eth1", ""),
        (TWO | {"all": {"NCCL_NET_PLUGIN": "ofi"}}, "eth1", ""),
        (TWO | {"all": {"NCCL_NET_PLUGIN": "ofi"}}, "eth0", "NCCL uses eth0 on b"),
        (TWO | {"all": {"NCCL_NET_PLUGIN": "none"}}, "eth1", "may also use"),
        (TWO | {"all": {"NCCL_NET_PLUGIN": "ofi", "NCCL_NET": "Socket"}}, "eth1", "may also use"),
        ({"named": "wg0", "version": "2.28.3"}, "", ""),
    ],
)
def test_what_forwarding_must_mend(monkeypatch, second, blocked, expected):
    """`second` is how host b differs from a, and `blocked` has its interfaces that a misses."""
    usual = {"version": "2.27.3", "uses": True, "card": False, "interfaces": ["eth0"], "named": ""}
    own = threading.local()
    dialed = []

    def dial(offer):
        dialed.append(offer)
        return "refused" * (offer["worker"] == 1 and offer["endpoint"]["interface"] in blocked)

    def setting(name):
        return own.named if name.endswith("IFNAME") else second.get("all", {}).get(name, "")

    def addresses():
        return {name: ["127.0.0.1"] for name in own.interfaces}

    monkeypatch.setattr(network, "interface_addresses", addresses)
    monkeypatch.setattr(network, "idle_interfaces", set)
    monkeypatch.setattr(interfaces, "interface_of_gloo", lambda: "eth0")
    monkeypatch.setattr(accelerator, "nccl_version", lambda: own.version)
    monkeypatch.setattr(nccl_setup, "_takes_card", lambda: own.card)
    monkeypatch.setattr(nccl_setup, "_setting", setting)
    monkeypatch.setattr(nccl_setup, "_trials", {})
    monkeypatch.setattr(ports, "_dial", dial)

    def work(comm):
        vars(own).update(usual | (second if comm.rank else {}))
        members = SimpleNamespace(rank=comm.rank, peers=comm.peers)
        members.gather = lambda name, item: comm.allgather_object(item, name)
        found = nccl_setup.failures_between_hosts(members, uses_nccl=own.uses)
        so_far = len(dialed)
        assert nccl_setup.failures_between_hosts(members, uses_nccl=own.uses) == found
        assert len(dialed) == so_far
        return found

    first, other = run_threads(thread_comms(2, hosts="ab"), work)
    assert first == other
    assert len(first) == bool(expected)
    assert expected in "".join(first)


HOME = ["eth0", "wlan0", "tailscale0"]


@pytest.mark.parametrize(
    ("given", "expected", "said"),
    [
        (
            {},
            "eth0",
            "because NCCL might otherwise choose wlan0 or tailscale0, whose speed is unknown",
        ),
        ({"names": [*HOME, "eth1"]}, "eth0,eth1", "might otherwise choose"),
        ({"names": ["eth0", "eth0x"]}, "=eth0", "might otherwise choose eth0x"),
        ({"names": [*HOME, "eth1"], "blocked": "eth1"}, "eth0", "cannot reach"),
        ({"blocked": "wlan0"}, "eth0", "might otherwise choose"),
        ({"names": ["eth0", "eth1", "docker0"]}, "", ""),
        ({"routed": "tailscale0"}, "", ""),
        ({"NCCL_SOCKET_IFNAME": "wlan0,eth0"}, "", ""),
        ({"NCCL_NET_PLUGIN": "ofi"}, "", ""),
        ({"card": True}, "", ""),
    ],
)
def test_nccl_keeps_to_the_cable(host, monkeypatch, given, expected, said):
    """Both hosts are alike, and only eth0 and eth1 know their speed."""
    addresses = {name: ["127.0.0.1"] for name in given.get("names", HOME)}
    variables, lines = {}, []

    def dial(offer):
        return "refused" * (offer["endpoint"]["interface"] == given.get("blocked"))

    monkeypatch.setattr(network, "interface_addresses", lambda: addresses)
    monkeypatch.setattr(network, "interfaces_with_speed", lambda: {"eth0", "eth1"})
    monkeypatch.setattr(nccl_setup, "_working_interface", lambda _: given.get("routed", "eth0"))
    monkeypatch.setattr(nccl_setup, "_takes_card", lambda: given.get("card", False))
    monkeypatch.setattr(nccl_setup, "_setting", lambda name: given.get(name, ""))
    monkeypatch.setattr(nccl_setup, "_trials", {})
    monkeypatch.setattr(nccl_setup, "os", SimpleNamespace(environ=variables))
    monkeypatch.setattr(nccl_setup.waiting, "say", lines.append)
    monkeypatch.setattr(ports, "_dial", dial)

    def work(comm):
        return nccl_setup.choose_interface(comm, "the test", uses_nccl=True)

    assert run_threads(thread_comms(2, hosts="ab"), work) == [[], []]
    assert variables.get("NCCL_SOCKET_IFNAME", "") == expected
    assert [said in line for line in lines] == [True, True] * bool(expected)


def test_which_interfaces_know_their_speed(monkeypatch, tmp_path):
    speeds = {"eth0": 1000, "wlan0": 0, "tun0": 10000}
    states = {name: SimpleNamespace(speed=speed) for name, speed in speeds.items()}
    (tmp_path / "tun0").mkdir()
    (tmp_path / "tun0/tun_flags").touch()
    monkeypatch.setattr("psutil.net_if_stats", lambda: states)
    monkeypatch.setattr(network, "_INTERFACES", tmp_path)
    assert network.interfaces_with_speed() == {"eth0"}
