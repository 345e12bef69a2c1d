"""What workers without MPI choose, compare and say before they are connected."""

from __future__ import annotations

import os
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from limits import WAIT_SECONDS

from arignote import worker_entry
from arignote.base.errors import LostWorkerError, UserError
from arignote.comm import agreement, gloo, interfaces, rendezvous, waiting
from arignote.comm.base import Peer
from arignote.comm.rendezvous import Members, Rendezvous, wait_for_workers

PEERS = (Peer(0, "a", 1), Peer(1, "b", 2))


@pytest.fixture(autouse=True)
def loopback(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")


@pytest.fixture
def said(monkeypatch):
    """The lines about waits, which come at once."""
    lines = queue.Queue()
    monkeypatch.setattr(waiting, "NOTICE_SECONDS", 0.01)
    monkeypatch.setattr(waiting, "say", lines.put)
    return lines


def join_with(monkeypatch, second):
    """Join two workers, of which the second has this setup; return their futures."""
    setups = [agreement.own_setup(), second]
    own = threading.local()
    monkeypatch.setattr(agreement, "own_setup", lambda: own.setup)
    store = dist.HashStore()

    def join(rank):
        own.setup = setups[rank]
        gloo.join_gloo(Rendezvous(rank, 2, store=store), 60.0).close()

    with ThreadPoolExecutor(2) as pool:
        return [pool.submit(join, rank) for rank in range(2)]


def test_harmless_differences_get_one_line_each(monkeypatch, capsys):
    changes = {"Arignote": "9.9", "torch": "8.8", "ARIGNOTE_OUT": "run"}
    for worker in join_with(monkeypatch, agreement.own_setup() | changes):
        worker.result()
    ours, torch, variable = capsys.readouterr().err.splitlines()
    assert "has Arignote 9.9, but worker 0" in ours
    assert "has torch 8.8, but worker 0" in torch
    assert variable.endswith("has no ARIGNOTE_OUT. The run uses the value from worker 0.")


def test_different_shares_stop_all_workers(monkeypatch):
    for worker in join_with(monkeypatch, agreement.own_setup() | {"ARIGNOTE_SHARES": "2,1"}):
        with pytest.raises(UserError, match=r"ARIGNOTE_SHARES=2,1, but .* has no ARIGNOTE_SHARES"):
            worker.result()


def test_a_release_with_other_messages_is_refused(monkeypatch):
    other = {"protocol": agreement.PROTOCOL + 1, "Arignote": "9.0.0"}
    with pytest.raises(UserError, match=r"^worker 1 .* Arignote 9.0.0, .* are incompatible"):
        join_with(monkeypatch, other)[0].result()


@pytest.mark.parametrize(("step", "age"), [(1, "an older"), (-1, "a newer")])
def test_two_builds_with_one_number_are_told_apart(step, age):
    first = agreement.own_setup() | {"name": "a"}
    second = first | {"name": "b", "protocol": agreement.PROTOCOL + step}
    (line,) = agreement.incompatible_versions([first, second])
    assert f"worker 0 on a has Arignote {first['Arignote']} ({age} build)" in line


def test_a_late_worker_is_named_once_and_may_still_come(monkeypatch, said):
    monkeypatch.setenv("ARIGNOTE_RULE", "trickle")
    store = dist.HashStore()
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(wait_for_workers, Rendezvous(0, 2, store=store), 60.0)
        line = said.get(timeout=WAIT_SECONDS)
        wait_for_workers(Rendezvous(1, 2, store=store), 60.0)
        assert len(first.result().peers) == 2
    assert line.startswith("waiting for worker 1 ")
    assert "ARIGNOTE_RULE=trickle" in line
    assert line not in said.queue


def test_a_worker_that_ends_after_the_rendezvous(monkeypatch):
    monkeypatch.setattr(rendezvous, "_GATHER_SECONDS", 0)
    with pytest.raises(LostWorkerError, match=r"^worker 1 \(host b.* stopped responding"):
        Members(dist.HashStore(), 0, PEERS, [], "").gather("route", None)


def test_an_error_of_gloo_takes_one_line(monkeypatch):
    def refused(*_):
        raise RuntimeError("refused\nand a traceback")

    monkeypatch.setattr(gloo.dist, "ProcessGroupGloo", refused)
    with pytest.raises(LostWorkerError, match=r"cannot connect .*127.0.0.1.*\(refused\)\. A fire"):
        gloo.join_gloo(Rendezvous(0, 1, store=dist.HashStore()), 60.0)


def test_a_job_without_a_rule_keeps_torchs_init_process_group(monkeypatch):
    for name, value in {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}.items():
        monkeypatch.setenv(name, value)
    # `import torch` has made these two calls already.
    monkeypatch.setattr(dist.Backend, "register_backend", lambda *_, **__: None)
    monkeypatch.setattr(dist, "register_rendezvous_handler", lambda *_: None)
    original = dist.init_process_group
    threads = set(threading.enumerate())
    worker_entry.register()
    assert dist.init_process_group is original
    assert set(threading.enumerate()) <= threads


@pytest.mark.parametrize(
    ("default", "master", "their_route", "remote", "expected"),
    [
        ("127.0.1.1", "b", ["127.0.0.1", "127.0.1.1"], [1], "eth0"),
        ("127.0.1.1", "a", ["10.0.0.2", "10.8.0.1"], [1], "wg0"),
        ("127.0.1.1", "a", ["10.0.0.2", "192.0.2.1"], [1], "eth0"),
        ("127.0.1.1", "b", None, [], ""),
        ("10.8.0.1", "b", None, [1], ""),
    ],
    ids=["to the master", "where it was reached", "translated", "one host", "a usable name"],
)
def test_the_choice_of_the_interface(monkeypatch, default, master, their_route, remote, expected):
    addresses = {"lo": ["127.0.0.1"], "eth0": ["10.0.0.1"], "wg0": ["10.8.0.1"]}
    routes = dict.fromkeys(["b", "10.0.0.2"], ("10.0.0.1", "10.0.0.2"))
    routes["a"] = ("127.0.0.1", "127.0.1.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "")
    monkeypatch.setattr("arignote.base.network.interface_addresses", lambda: addresses)
    monkeypatch.setattr(interfaces, "interface_addresses", lambda: addresses)
    monkeypatch.setattr(interfaces, "route_to", routes.get)
    monkeypatch.setattr(interfaces, "_default_address", lambda: default)
    members = SimpleNamespace(rank=0, peers=PEERS, remote=remote, master=master)
    members.notes = [{"name": "a"}, {"name": "unknown"}]
    members.gather = lambda name, own: [own, their_route] if name == "route" else [own]
    interfaces.choose_interfaces(members)
    assert os.environ["GLOO_SOCKET_IFNAME"] == expected
