"""When a relay starts, and when the workers use it."""

from __future__ import annotations

import gc
import queue
import socket
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from limits import WAIT_SECONDS
from torch_launch import free_port

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.base.internals import gloo
from arignote.comm import forwarding, master_port, nccl_setup, process_groups, rendezvous, waiting
from arignote.comm.base import Peer
from arignote.comm.master_port import RelayAddress, find_relay

ENDPOINT = forwarding.Endpoint("a", "lo", "127.0.0.1", "")
PUBLIC = RelayAddress("a", 1, is_on_loopback=False)


def test_this_torch_connects_as_we_assume():
    assert internals.works(gloo.ADDRESSES)


@pytest.mark.parametrize(
    ("variables", "url", "expected"),
    [
        ({}, "tcp://a:1", True),
        ({"MASTER_ADDR": "a"}, "env://", True),
        ({"MASTER_ADDR": "a"}, "tcp://[::1]:1", False),
        ({"MASTER_ADDR": "localhost"}, "env://", False),
        ({"LOCAL_WORLD_SIZE": "2"}, "tcp://a:1", False),
        ({"SLURM_JOB_NUM_NODES": "1"}, "tcp://a:1", False),
        ({"ARIGNOTE_RULE": ""}, "tcp://a:1", False),
        ({"ARIGNOTE_RULE": "", "ARIGNOTE_CONNECT": "tunnel"}, "tcp://localhost:1", True),
    ],
)
def test_which_runs_get_a_relay(monkeypatch, variables, url, expected):
    for name, value in ({"ARIGNOTE_RULE": "bsp"} | variables).items():
        monkeypatch.setenv(name, value)
    assert rendezvous._may_need_relay(rendezvous.Rendezvous(0, 2, url)) == expected


def test_stores_share_the_relay_which_ends_with_them(monkeypatch):
    monkeypatch.setenv("ARIGNOTE_CONNECT", "tunnel")
    port = free_port()
    patch = master_port.store_patch.hold()
    try:
        with master_port.for_run(may_span_hosts=True):
            first = dist.TCPStore("localhost", port, is_master=True, multi_tenant=True)
        second = dist.TCPStore("localhost", port, None, True, multi_tenant=True)
        own = dist.TCPStore("localhost", 0, is_master=True, multi_tenant=True)
        own.set("own", "")
        assert dist.TCPStore("localhost", own.port, None, True, multi_tenant=True).check(["own"])
        assert find_relay(own) is None
    finally:
        patch.remove()
    second.set("key", "value")
    assert dist.TCPStore("127.0.0.1", port).get("key") == b"value"
    assert find_relay(dist.PrefixStore("a", first)) == RelayAddress("127.0.0.1", port, True)
    master_port._stores_of_run.clear()
    del first, second
    gc.collect()
    socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.parametrize(
    ("mode", "relay", "failures", "torch_works", "expected"),
    [
        ("auto", PUBLIC, ["blocked"], True, "forwarded"),
        ("auto", PUBLIC, [], True, "direct"),
        ("auto", PUBLIC, ["NCCL"], True, "forwarded"),
        ("direct", PUBLIC, ["NCCL"], True, "direct"),
        ("auto", None, ["blocked"], True, "direct"),
        ("auto", PUBLIC, ["blocked"], False, "direct"),
        ("direct", PUBLIC, ["blocked"], True, "direct"),
        ("one-port", PUBLIC, [], True, "forwarded"),
        ("one-port", None, [], True, "needs a relay"),
        ("one-port", PUBLIC, [], False, "Gloo backend of torch 9"),
        ("tunnel", PUBLIC, [], True, "before you start the launcher"),
    ],
)
def test_the_way(monkeypatch, mode, relay, failures, torch_works, expected):
    monkeypatch.setenv("ARIGNOTE_CONNECT", mode)
    monkeypatch.setattr(master_port, "find_relay", lambda _: relay)
    monkeypatch.setattr(internals, "works", lambda _: torch_works)
    monkeypatch.setattr(forwarding.interfaces, "choose_interfaces", lambda _: [ENDPOINT])
    of_gloo = [] if failures == ["NCCL"] else failures
    monkeypatch.setattr(forwarding, "direct_failures", lambda *_: of_gloo)
    monkeypatch.setattr(nccl_setup, "failures_between_hosts", lambda *_, **__: failures)
    monkeypatch.setenv("ARIGNOTE_WAY", '["of another run"]')
    monkeypatch.setattr(forwarding, "forward_gloo", lambda *_, **__: None)
    monkeypatch.setattr(rendezvous.Members, "gather", lambda _, name, own: [own, own])
    monkeypatch.setattr(rendezvous.Members, "leave", lambda _: None)
    notes = [{"network": name, "torch": "9", "word": ""} for name in "ab"]
    members = rendezvous.Members(None, 0, (Peer(0, "a", 1), Peer(1, "b", 2)), notes, "a")
    try:
        way = "direct" if forwarding.take_way(members, 1.0) else "forwarded"
    except UserError as error:
        way = str(error)
    assert expected in way
    assert (forwarding.way_of_worker() is not None) == (way == "forwarded")


@pytest.mark.parametrize("mode", ["auto", "one-port", "tunnel", "direct"])
def test_a_master_port_that_is_in_use(monkeypatch, mode):
    monkeypatch.setenv("ARIGNOTE_CONNECT", mode)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        first = rendezvous.Rendezvous(0, 2, f"tcp://127.0.0.1:{port}")
        with pytest.raises(
            UserError, match=rf"^the master port {port} is already in use .*\. Stop "
        ):
            rendezvous.wait_for_workers(first, 60.0)


def test_a_launcher_that_connects_to_a_port_in_use_says_so(monkeypatch):
    said = queue.Queue()
    monkeypatch.setattr(waiting, "NOTICE_SECONDS", 0.01)
    monkeypatch.setattr(waiting, "say", said.put)
    monkeypatch.setattr(master_port, "_used_ports", set())
    monkeypatch.setenv("ARIGNOTE_CONNECT", "tunnel")

    def connect(*_, **__):
        while "If this is the first host, the port is already in use" not in said.get(
            timeout=WAIT_SECONDS
        ):
            pass

    with socket.create_server(("127.0.0.1", 0)) as other:
        given = {"host_name": "localhost", "port": other.getsockname()[1]}
        with pytest.raises(dist.DistNetworkError):
            master_port._open(None, None, given | {"is_master": True}, True)
        master_port._open(connect, None, given, None)


def test_mpi_between_hosts_is_no_tunnel(monkeypatch):
    monkeypatch.setenv("ARIGNOTE_CONNECT", "tunnel")
    monkeypatch.setenv("ARIGNOTE_WORKERS", "2")
    monkeypatch.setattr("arignote.comm.mpi.join_mpi", lambda **_: SimpleNamespace(host_count=2))
    with pytest.raises(UserError, match="workers started by MPI"):
        process_groups.open_communicator(1.0)
