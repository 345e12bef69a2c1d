"""Which way the hosts take, and what the run says about it."""

import socket
import threading
import time
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from arignote.base.errors import UserError
from arignote.ssh import tunnels
from arignote.ssh.connection import AgentConnection
from arignote.ssh.host import ports
from arignote.ssh.protocol.agent import Reached


def described(monkeypatch, *arguments, **options):
    return opened(monkeypatch, *arguments, **options)[0]


def opened(monkeypatch, asked="auto", *, own=(), seen=(), is_blocked=False, port=0):
    """Host b has the addresses `own`, and its sshd has `seen` these."""
    monkeypatch.setattr(tunnels, "Tunnel", lambda one, *_: Mock(host=one.name))

    def dial(addresses, *_):
        is_open = addresses == ["127.0.0.1"] or not is_blocked
        return Reached(addresses[0], "::ffff:10.9.9.9") if is_open else None

    agent = Mock(port=Mock(dial=dial, reserve=lambda _: 4000, is_exposed=lambda _: False))

    def link(name, addresses, seen):
        facts = SimpleNamespace(addresses=addresses, ssh_addresses=list(seen))
        return SimpleNamespace(name=name, facts=facts, is_remote=name == "b", agent=agent)

    def each(job, names=("localhost", "b")):
        return {one.name: job(one) for one in links if one.name in names}

    links = [link("localhost", ["10.0.0.1"], ()), link("b", ["10.0.0.2", *own], seen)]
    chosen = tunnels.ConnectionPlan(SimpleNamespace(connections=links, each=each), asked, port)
    with closing(chosen):
        chosen.open()
        words = chosen.describe()
    return words, chosen.admitted


HOME = ["10.0.0.1", "10.0.0.2"]


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ({"own": ["1.2.3.4"], "seen": HOME}, "b has the public address 1.2.3.4,"),
        ({"seen": ["1.2.3.4", "10.0.0.2"]}, "ssh to b uses the public address 1.2.3.4,"),
        ({"own": ["2a01::1"], "seen": ["2a01::2", "2a01::1"]}, "ssh to b uses the public address"),
        ({"own": ["2a01::1"], "seen": ["fd00::1", "fd00::2"]}, "b has the public address 2a01::1,"),
        ({"own": ["2a01::1"], "seen": []}, "b has the public address 2a01::1,"),
        (
            {"is_blocked": True},
            "a firewall or NAT blocks connections from b (on a trusted LAN, you can open a port "
            "and pass it with --master-port)",
        ),
        (
            {"is_blocked": True, "port": 4000},
            "a firewall or NAT blocks connections from b (on a trusted LAN, you can open port "
            "4000)",
        ),
    ],
)
def test_a_tunnel_has_a_reason_and_never_advises_to_drop_the_relay(monkeypatch, given, cause):
    words = described(monkeypatch, **given)
    assert words.startswith(f"through an ssh tunnel, because {cause}") and "direct" not in words


@pytest.mark.parametrize("port", [0, 4000])
def test_a_blocked_port_only_suggests_the_option_if_it_was_not_given(monkeypatch, port):
    with pytest.raises(UserError, match="b cannot reach port 4000") as raised:
        described(monkeypatch, "direct", is_blocked=True, port=port)
    assert ("--master-port" in str(raised.value)) == (not port)


def test_a_public_address_of_ipv6_does_not_count_at_home(monkeypatch):
    words, admitted = opened(monkeypatch, own=["2a01::1"], seen=HOME)
    assert words == "directly" and "10.0.0.2" in admitted


def test_a_run_without_the_relay_has_an_alarm(monkeypatch):
    words = described(monkeypatch, "direct", own=["2a01::1"])
    assert words.startswith("directly, so anyone who can reach port 4000 can run code")


@pytest.mark.parametrize("asked", ["auto", "one-port"])
def test_the_relay_admits_the_hosts_and_their_routers_so_the_line_has_no_alarm(monkeypatch, asked):
    words, admitted = opened(monkeypatch, asked, own=["fd00::2"])
    assert words == "directly"
    assert admitted == ["10.0.0.1", "10.0.0.2", "::ffff:10.9.9.9", "fd00::2"]


def test_the_alarm_stays_if_a_proxy_may_forward_the_port(monkeypatch):
    """b reaches the first host at an address that is not its own, and comes from a third one."""
    words = described(monkeypatch, seen=["192.168.0.7", "10.0.0.2"])
    assert words.startswith(
        "directly, so behind a proxy, anyone who can reach port 4000 can run code"
    )


def test_a_cable_with_link_local_addresses_is_tried_first():
    here = SimpleNamespace(addresses=["192.168.1.5", "fe80::1", "169.254.7.1"], ssh_addresses=[])
    there = SimpleNamespace(ssh_addresses=["169.254.7.1", "169.254.7.2"])
    hosts = [SimpleNamespace(name="a", facts=one, is_remote=one is there) for one in (here, there)]
    assert tunnels.addresses_to_try(*hosts) == ["169.254.7.1", "192.168.1.5"]
    hosts[0].name = "192.168.1.5"
    assert tunnels.addresses_to_try(*hosts) == ["192.168.1.5", "169.254.7.1"]


@pytest.mark.parametrize("answers", [True, False])
def test_the_named_address_wins_if_it_answers_however_late(monkeypatch, answers):
    monkeypatch.setattr(ports, "_HEAD_START_SECONDS", 600 if answers else 0.1)
    port, connect, has_answered = ports.Port(), socket.create_connection, threading.Event()

    def connect_in_turn(place, seconds):
        if place[0] == "127.0.0.2":
            has_answered.wait(), time.sleep(0.2)
            if not answers:
                raise ConnectionRefusedError
        has_answered.set()
        return connect((ports.LOOPBACK, place[1]), seconds)

    monkeypatch.setattr(socket, "create_connection", connect_in_turn)
    with closing(port):
        number = port.reserve(0)
        port.listen("word", everywhere=False)
        reached = port.dial(["127.0.0.2", "127.0.0.3"], number, "word", 600)
    assert reached.address == ("127.0.0.2" if answers else "127.0.0.3")


def test_the_users_own_choice_needs_no_reason(monkeypatch):
    assert described(monkeypatch, "tunnel", own=["2a01::1"]) == "through an ssh tunnel"


@pytest.mark.parametrize(
    ("line", "is_refusal"),
    [
        ("channel 2: open failed: administratively prohibited: open failed", True),
        ("Warning: remote port forwarding failed for listen port 4000", True),
        ("Warning: remote port forwarding failed for listen port 40001", False),
        ("Unauthorized access is prohibited.", False),
    ],
)
def test_only_sshs_own_words_refuse_a_tunnel(monkeypatch, wait_until, line, is_refusal):
    """During a slow login, a banner is all that ssh has said."""
    says = ["sh", "-c", 'echo "$0" >&2', line]
    monkeypatch.setattr(tunnels, "ssh_command", lambda *_, **__: says)
    tunnel = tunnels.Tunnel(AgentConnection("b", Mock()), "-R", 4000, 4000)
    wait_until(lambda: tunnel._process.poll() == 0, "the stand-in for ssh has not ended")
    refusal = tunnel.refusal()
    tunnel.close()
    assert refusal == (line if is_refusal else "")
