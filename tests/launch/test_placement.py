"""Which host runs how many workers, on which devices, with how many threads."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import ValidationError

from arignote.base.errors import UserError
from arignote.cli.options import given_layers
from arignote.config.settings import Launch
from arignote.launch.command import prepare
from arignote.launch_common import placement
from arignote.launch_common.hosts import Host
from arignote.launch_common.placement import launch_layer, place


@pytest.fixture(autouse=True)
def cores(monkeypatch):
    """cores(8, 8): a machine with two NUMA nodes of eight cores."""

    def have(*nodes):
        monkeypatch.setattr(placement, "count_cores", lambda: sum(nodes))
        monkeypatch.setattr(placement, "cores_per_node", lambda: list(nodes))

    have(8)
    return have


def layer(**given):
    return launch_layer(given)


def test_options_become_a_layer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("hosts").write_text("a slots=2\nb\n")
    assert layer() == {}
    assert layer(workers=3) == {"workers": 3}
    assert layer(per_node=3) == {"workers": 3}
    assert layer(per_node=3, hosts="a:4,b:4")["workers"] == 6
    with pytest.raises(UserError, match=r"-n 2 and --nproc-per-node 3 cannot be used together"):
        layer(workers=2, per_node=3)
    assert layer(devices="cuda0,cpu") == {"devices": ["cuda:0", "cpu"], "workers": 2}
    # One without a number is every worker's, however many there are.
    assert layer(devices="cuda") == {"devices": ["cuda"]}
    assert layer(devices="cuda", hosts="a:4") == {
        "devices": ["cuda"],
        "hosts": ["a:4"],
        "hostfile": "",
        "workers": 4,
    }
    assert layer(devices="cuda:1") == {"devices": ["cuda:1"], "workers": 1}
    assert layer(devices="cpu,cpu", workers=3) == {"devices": ["cpu", "cpu"], "workers": 3}
    # Hosts take the place of a lower layer's file.
    named = {"hosts": ["a:4", "b:1"], "hostfile": ""}
    assert layer(hosts="a:4,b") == named | {"workers": 5}
    assert layer(hosts="a:4,b", servers=2) == named | {"servers": 2, "workers": 3}
    assert layer(workers=2, servers=0) == {"workers": 2, "servers": 0}
    assert layer(hosts="a:4,b", workers=2) == named | {"workers": 2}
    hostfile = str(tmp_path / "hosts")
    # The file's hosts count, not those of a lower layer.
    assert layer(hostfile="hosts") == {"hostfile": hostfile, "hosts": [], "workers": 3}


def test_invalid_options(tmp_path):
    with pytest.raises(UserError, match="invalid device 'gpu'"):
        layer(devices="cpu,gpu")
    with pytest.raises(UserError, match="invalid host ''"):
        layer(hosts="a:4,")
    with pytest.raises(UserError, match="cannot read the hostfile"):
        layer(hostfile=str(tmp_path / "none"))
    with pytest.raises(UserError, match="--hosts and --hostfile cannot be used together"):
        layer(hostfile="hosts", hosts="c:7")


@pytest.mark.parametrize(
    ("settings", "threads", "fits"),
    [
        ({}, 8, True),
        ({"workers": 3}, 2, True),
        ({"workers": 9}, 1, False),
        ({"workers": 2, "threads": 5}, 5, False),
        # A launcher that binds gives a server as many cores as a worker.
        ({"workers": 2, "servers": 1}, 4, False),
        ({"workers": 2, "servers": 1, "threads": 2}, 2, True),
        ({"workers": 5, "hosts": ["a:4", "b"]}, 2, True),
        ({"workers": 4, "hosts": ["a:2", "a:2"]}, 2, True),
        ({"workers": 9, "hosts": ["a:9"]}, 1, False),
    ],
)
def test_threads(settings, threads, fits):
    placed = place(Launch(**settings))
    assert (placed.threads, placed.fits, placed.can_bind) == (threads, fits, fits)


@pytest.mark.parametrize(
    ("settings", "can_bind"),
    [
        ({"workers": 2}, True),
        ({"workers": 4}, True),
        # Threads of one worker would be on two nodes.
        ({"workers": 1}, False),
        ({"workers": 3}, False),
        ({"workers": 3, "threads": 4}, True),
    ],
)
def test_workers_are_bound_only_within_a_numa_node(cores, settings, can_bind):
    cores(8, 8)
    assert place(Launch(**settings)).can_bind == can_bind


@pytest.mark.parametrize(
    ("settings", "has_servers", "servers"),
    [
        ({"workers": 3, "hosts": ["a:2", "b:2"]}, True, 1),
        ({"workers": 3, "hosts": ["a:2", "b:2"], "servers": 0}, True, 0),
        # No free slot, one host, one worker, or a rule without a parameter server.
        ({"workers": 4, "hosts": ["a:2", "b:2"]}, True, 0),
        ({"workers": 2, "hosts": ["a:4"]}, True, 0),
        ({"workers": 1, "hosts": ["a:2", "b:2"]}, True, 0),
        ({"workers": 3, "hosts": ["a:2", "b:2"]}, False, 0),
    ],
)
def test_the_default_number_of_servers(settings, has_servers, servers):
    assert place(Launch(**settings), has_servers=has_servers).servers == servers


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {"workers": 2, "servers": 3},
            r"^requested 3 servers, but this rule does not use a parameter server\. Pass",
        ),
        (
            {"workers": 4, "hosts": ["a:2", "b"]},
            r"4 workers, but the hosts have only 3 slots in total\. Use -n 3, or add slots",
        ),
        (
            {"workers": 2, "devices": ["cuda:0"]},
            r"^got 1 device for 2 workers\. List one device per worker, or pass just cuda",
        ),
        ({"workers": 1, "devices": ["gpu"]}, r"invalid device 'gpu': expected cpu, cuda"),
        ({"workers": 1, "hosts": ["a:b"]}, r"invalid host 'a:b'"),
        (
            {"workers": 60000},
            r"60000 processes on one host need at least 12000 GiB of memory, but .* -n",
        ),
    ],
)
def test_placements_that_do_not_fit(settings, message):
    with pytest.raises(UserError, match=message):
        place(Launch(**settings), has_servers=False)


def test_hosts_and_hostfile_exclude_each_other(tmp_path):
    path = tmp_path / "hosts"
    path.write_text("a slots=2\n")
    assert place(Launch(workers=2, hostfile=str(path))).hosts == (Host("a", 2),)
    with pytest.raises(
        ValidationError, match=r"hosts and hostfile cannot both be set.* hosts=\[\]"
    ):
        Launch(workers=2, hostfile=str(path), hosts=["b:2"])


def test_gpus_of_this_machine(monkeypatch):
    monkeypatch.setattr(placement, "count_gpus", lambda: 2)
    assert place(Launch(workers=3, devices=["cuda:0", "cuda1", "cpu"])).workers == 3
    assert place(Launch(workers=5, devices=["cuda"])).workers == 5
    with pytest.raises(UserError, match=r"^device cuda:2 does not exist, .* sees only 2 GPUs"):
        place(Launch(workers=1, devices=["cuda:2"]))
    monkeypatch.setattr(placement, "count_gpus", lambda: 0)
    with pytest.raises(
        UserError, match=r"^device cuda cannot be used on this machine .*--devices cpu.*: ."
    ):
        place(Launch(workers=1, devices=["cuda"]))
    # Other hosts may have more.
    assert place(Launch(workers=1, hosts=["a:1"], devices=["cuda:3"])).workers == 1
    # AMD GPUs cannot be counted without torch.
    monkeypatch.setattr(placement, "count_gpus", lambda: None)
    assert place(Launch(workers=1, devices=["cuda:3"])).workers == 1


def test_spares_stay_free():
    layer = launch_layer({"hosts": "a:2,b:2,c:2", "spares": 2})
    placement = place(Launch(**layer), has_servers=True)
    assert (placement.workers, placement.servers) == (4, 0)
    with pytest.raises(UserError, match=r"have 1 free slot after placing 3 workers\. Add hosts"):
        launch_layer({"hosts": "a:2,b:2", "workers": 3, "spares": 2})
    with pytest.raises(UserError, match=r"requires at least two hosts.*--hosts"):
        launch_layer({"workers": 2, "spares": 1})
    with pytest.raises(UserError, match="not enough to replace a host with 4 slots"):
        launch_layer({"hosts": "a:4,b:4", "spares": 1})
    with pytest.raises(UserError, match="Pass -n and --servers"):
        given_layers({"spares": 1, "config": None, "assignments": ["launch.servers=1"]}, {})


@pytest.mark.parametrize(
    ("options", "below", "counts"),
    [
        ({"hosts": "a:4,b:4"}, {}, [2, 2]),
        ({"hosts": "a:4,b:4", "servers": 1}, {}, [2, 3]),
        ({"hosts": "a:4,b"}, {}, [2, 2]),
        ({"hosts": "a,a,b:3"}, {}, [2, 2]),
        ({}, {"hosts": ["a:4", "b:4", "c:4"]}, [2, 2, 2]),
    ],
)
def test_each_host_gets_the_workers_per_node(options, below, counts):
    placed = place(Launch(**(below | launch_layer(options | {"per_node": 2}, below))))
    assert [host.slots for host in placed.hosts] == counts
    assert placed.threads == 8 // max(counts)


def test_the_workers_per_node_are_for_the_hosts_of_a_resumed_run():
    given, saved = {"per_node": 2, "config": None, "assignments": []}, {"hosts": ["a:4", "b:4"]}
    _, options = given_layers(given, {}, {"launch": saved})[-1]
    assert options["launch"] == {"workers": 4, "spread": True}


def test_a_quota_limits_the_threads_here_and_prevents_binding(cores, monkeypatch):
    cores(64)
    monkeypatch.setattr(placement, "count_cores", lambda: 4)
    monkeypatch.setattr(placement, "is_here", lambda host: host == "here")
    assert place(Launch(workers=2)).threads == 2
    assert place(Launch(workers=4, hosts=["here:2", "b:2"])).threads == 2
    assert place(Launch(workers=4, hosts=["a:2", "b:2"])).threads == 32
    assert "--bind-to none" in prepare(Launch(workers=2), ["py"]).shell()


def test_a_limit_on_memory_counts_only_here(monkeypatch):
    monkeypatch.setattr(placement, "free_memory_bytes", lambda: 2**29)
    monkeypatch.setattr(placement, "is_here", lambda host: False)
    with pytest.raises(
        UserError, match=r"need at least 0\.8 GiB .* only 0\.5 GiB is free\. Use -n 2"
    ):
        place(Launch(workers=4))
    assert place(Launch(workers=4, hosts=["a:4"])).workers == 4
