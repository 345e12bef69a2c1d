"""`arignote doctor --nnodes`, with threads as hosts. tests/netlab has broken networks."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from arignote.cli import main
from arignote.tools.doctor import speeds, without_ssh

NODE = "--nnodes 2 --master-addr 127.0.0.1 --node-rank"


@pytest.mark.parametrize(("slower", "shares"), [(49.0, "2,1,1"), (96.0, None)])
def test_unlike_hosts_get_a_share_for_each_worker(monkeypatch, slower, shares):
    store = dist.HashStore()
    rates = {1: [100.0], 2: [slower, slower]}
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(without_ssh, "_open_store", lambda *_: store)
    monkeypatch.setattr(speeds, "_MOST_BYTES", 1)
    monkeypatch.setattr(speeds, "measure_workers", lambda count: {"gflops": rates[count]})

    def examine(rank):
        options = {"workers": rank + 1, "timeout_seconds": 60, "link_seconds": 60}
        return without_ssh.examine_together(("127.0.0.1", 0), rank, 2, **options)

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(examine, range(2))
    assert first == second
    assert (len(first.links), first.advice) == (1, [])
    assert [one.get("ARIGNOTE_SHARES") for one in first.variables.values()] == [shares] * 2
    # tests/surface has only one host, so these are the keys that 0.4.0 promised for `--json`.
    printed = first.model_dump()
    assert printed.keys() >= {"hosts", "links", "links_left_out", "variables", "advice"}
    (link,) = printed["links"]
    assert link.keys() >= {"first", "second", "there_mbit", "back_mbit", "latency_us"}
    for facts in printed["hosts"].values():
        assert facts.keys() >= {"arignote", "torch", "interface", "address", "gflops"}


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--nnodes 2", "--node-rank is missing"),
        ("--node_rank 0", "--nnodes is missing"),
        (f"{NODE} 2", "give 0 to 1"),
        (f"{NODE} 0 --nproc-per-node 0", "give 1 to"),
        (f"{NODE} 0 --train", "leave out --train"),
        (f"{NODE} 0", "another --master-port"),
    ],
)
def test_wrong_options_and_a_port_in_use(capsys, options, words):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(SystemExit) as ended:
        main(["doctor", *options.split(), f"--master-port={taken.getsockname()[1]}"])
    assert ended.value.code == 2
    assert words in capsys.readouterr().err
