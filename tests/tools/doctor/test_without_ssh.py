"""`arignote doctor --nnodes`, with threads as hosts. tests/netlab has broken networks."""

from __future__ import annotations

import re
import socket
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from arignote.base import accelerator
from arignote.cli import main
from arignote.tools.doctor import speeds, without_ssh

NODE = "--nnodes 2 --master-addr 127.0.0.1 --node-rank"


def examined(monkeypatch, *measured, is_fast=False):
    """Return the findings of a host with one worker and a host with two."""
    store = dist.HashStore()
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(without_ssh, "_open_store", lambda *_: store)
    monkeypatch.setattr(without_ssh, "_FAST_MBIT", 0 if is_fast else float("inf"))
    monkeypatch.setattr(speeds, "_MOST_BYTES", 1)
    monkeypatch.setattr(speeds, "measure_workers", lambda count: measured[count - 1])

    def examine(rank):
        options = {"workers": rank + 1, "timeout_seconds": 60, "link_seconds": 60}
        return without_ssh.examine_together(("127.0.0.1", 0), rank, 2, **options)

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(examine, range(2))
    assert first == second
    return first


def host(device, *gflops, noise=0.0):
    measured = [speeds.Speed.of([one - noise, one + noise]) for one in gflops]
    return {"devices": [device] * len(gflops), "speeds": measured}


@pytest.mark.parametrize(
    ("slower", "variables"),
    [(100, {}), (50, {"ARIGNOTE_RULE": "bsp", "ARIGNOTE_SHARES": "2,1,1"})],
)
def test_a_fast_link_gets_a_rule_only_for_shares(monkeypatch, capsys, slower, variables):
    monkeypatch.delenv("ARIGNOTE_RULE", raising=False)
    found = examined(monkeypatch, host("cpu", 100), host("cpu", slower, slower), is_fast=True)
    assert list(found.variables.values()) == [variables] * 2
    monkeypatch.setattr(without_ssh, "examine_together", lambda *_, **__: found)
    with pytest.raises(SystemExit, match="0"):
        main(["doctor", *NODE.split(), "0"])
    printed = capsys.readouterr().out
    assert ("not need to set a rule" in printed, "export" in printed) == (
        not variables,
        bool(variables),
    )


@pytest.mark.parametrize(
    ("slower", "noise", "shares"),
    [((70, 70), 2, "3,2,2"), ((70, 70), 15, None), ((56, 44), 6, "2,1,1")],
)
def test_shares_follow_only_a_difference_above_the_noise(monkeypatch, slower, noise, shares):
    found = examined(monkeypatch, host("A", 100, noise=noise), host("B", *slower, noise=noise))
    assert [one.get("ARIGNOTE_SHARES") for one in found.variables.values()] == [shares] * 2


@pytest.mark.parametrize(
    ("given", "rule"),
    [("", "auto"), ("trickle:delay=1", "bsp/trickle:delay=1"), ("diloco", "diloco")],
)
def test_a_host_with_several_workers_sends_one_message(monkeypatch, given, rule):
    monkeypatch.setenv("ARIGNOTE_RULE", given)
    found = examined(monkeypatch, host("cpu", 1), host("cpu", 1, 1))
    assert list(found.variables.values()) == [{"ARIGNOTE_RULE": rule}] * 2


@pytest.mark.parametrize("given", ["", "auto"])
def test_auto_is_advised_together_with_shares(monkeypatch, given):
    variables = {"ARIGNOTE_RULE": "auto", "ARIGNOTE_SHARES": "2,1,1"}
    monkeypatch.setenv("ARIGNOTE_RULE", given)
    found = examined(monkeypatch, host("cpu", 100), host("cpu", 50, 50))
    assert list(found.variables.values()) == [variables] * 2


@pytest.mark.parametrize(
    ("is_available", "words"), [(False, "no driver"), (True, "on GPU 0, .*no kernel image")]
)
def test_a_gpu_that_does_not_work_is_named_and_gets_no_share(monkeypatch, is_available, words):
    with monkeypatch.context() as patch:
        patch.setattr(speeds.topology, "has_gpu", lambda: not is_available)
        patch.setattr(accelerator, "available", lambda: is_available)
        patch.setattr(accelerator, "why_no_gpu", lambda _: "no driver")
        patch.setattr(accelerator, "count", lambda: 1)
        patch.setattr(accelerator.torch, "ones", Mock(side_effect=RuntimeError("no kernel image")))
        broken = speeds.measure_workers(1)
    found = examined(monkeypatch, broken, host("A100", 300, 100))
    (advice,) = found.advice
    assert re.search(f"torch cannot use the GPUs on .*: {words}", advice)
    assert "ARIGNOTE_SHARES" not in str(found.variables)


def test_a_host_without_a_gpu_beside_one_with_gpus(monkeypatch):
    (advice,) = examined(monkeypatch, host("cpu", 1), host("A100", 300, 300)).advice
    assert advice.startswith("torch found a GPU on ")


@pytest.mark.parametrize(("has_bf16", "dtype"), [(True, torch.bfloat16), (False, torch.float16)])
def test_gpus_are_timed_in_16_bits(monkeypatch, has_bf16, dtype):
    monkeypatch.setattr(accelerator, "computes_bf16", lambda _: has_bf16)
    monkeypatch.setattr(speeds, "_COMPUTE_SECONDS", 0.001)
    monkeypatch.setattr(torch, "rand", Mock(return_value=torch.ones(1, 1)))
    speeds._gflops(torch.device("cuda", 0))
    assert torch.rand.call_args.kwargs["dtype"] == dtype


@pytest.mark.parametrize(("slower", "shares"), [(49.0, "2,1,1"), (96.0, None)])
def test_unlike_hosts_get_a_share_for_each_worker(monkeypatch, slower, shares):
    first = examined(monkeypatch, host("cpu", 100.0), host("cpu", slower, slower))
    assert (len(first.links), first.advice) == (1, [])
    assert [one.get("ARIGNOTE_SHARES") for one in first.variables.values()] == [shares] * 2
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
        (f"{NODE} 2", "between 0 and 1"),
        (f"{NODE} 0 --nproc-per-node 0", "between 1 and"),
        (f"{NODE} 0 --train", "combined with --train"),
        (f"{NODE} 0", "different --master-port"),
    ],
)
def test_wrong_options_and_a_port_in_use(capsys, options, words):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(SystemExit) as ended:
        main(["doctor", *options.split(), f"--master-port={taken.getsockname()[1]}"])
    assert ended.value.code == 2
    assert words in capsys.readouterr().err
