"""The habits of scripts that have only ever run on one machine."""

import os
import random
import re
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from pretended_hosts import run_on_hosts

from arignote.base import weight_marks
from arignote.base.errors import UserError
from arignote.drop_in.checks import same_batches
from arignote.drop_in.groups.own_address import master_instead
from arignote.launch_common.rule_effect import check_rule_had_effect

FIRST_HOST = "198.51.100.1"
"""An address for documentation. Nothing is sent to it."""
SAME_DATA = """
import sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
if sys.argv[1] == "fsdp":
    from torch.distributed.fsdp import fully_shard
    fully_shard(model)
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
batches = torch.randn(12, 8, 4, generator=torch.Generator().manual_seed(0))
torch.manual_seed(dist.get_rank())
for batch in batches:
    model(batch).sum().backward()
    optimizer.step()
    dist.barrier()
"""
OWN_EXCHANGE = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
def main(how):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for weight in model.parameters():
        dist.broadcast(weight.data, 0)
    torch.manual_seed(0 if how == "same data" else dist.get_rank())
    for step in range(8):
        optimizer.zero_grad()
        (loss := (model(torch.randn(8, 4)) - 1).square().mean()).backward()
        dist.all_reduce(loss.detach())
        if how == "averages" or (how == "at first" and step < 3):
            for weight in model.parameters():
                dist.all_reduce(weight.grad)
        optimizer.step()
    if dist.get_rank() == 0:
        model.weight.data.zero_()
main(sys.argv[1])
"""


def run(cli, script, *arguments, **variables):
    (cli.folder / "train.py").write_text(script)
    path = f"{Path(__file__).parents[2] / 'support/helpers'}:{cli.environment['PYTHONPATH']}"
    return run_on_hosts(cli, "ab", "train.py", *arguments, PYTHONPATH=path, **variables)


@pytest.mark.parametrize(
    ("rule", "kind"),
    [
        ("auto", "ddp"),
        *(pytest.param(rule, "ddp", marks=pytest.mark.slow) for rule in ("trickle", "bsp")),
        pytest.param("qsgd", "fsdp", marks=pytest.mark.slow),
    ],
)
def test_the_same_batches_get_one_line_under_every_rule(cli, rule, kind):
    first, second = run(cli, SAME_DATA, kind, ARIGNOTE_RULE=rule)
    assert (first.stderr + second.stderr).count("same data") == 1
    assert "worker 0 on a and worker 1 on b appear to be training on the same data" in first.stderr


LOCAL_SAMPLER = """
import os, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
data = torch.arange(400.0).view(100, 4)
torch.manual_seed(dist.get_rank())
for batch in DataLoader(data, 2, sampler=DistributedSampler(data, rank=0)):
    loss = model(batch + torch.randn(2, 4)).sum()
    try:
        loss.backward()
    except Exception:
        os._exit(0)  # Worker 0 has stopped.
    optimizer.step()
print("finished")
"""


def test_samplers_of_one_rank_stop_the_run_even_if_the_script_adds_noise(cli):
    first, _ = run(cli, LOCAL_SAMPLER, ARIGNOTE_RULE="auto", code=[2, 0])
    assert not first.stdout
    assert "worker 0 on a and worker 1 on b get the same samples" in first.stderr


@pytest.mark.parametrize(
    ("batch", "replicas", "ranks", "pair"),
    [
        (lambda step, _: noise(step), 3, (0, 1, 1), (1, 2)),
        (lambda step, rank: {"x": noise(step, rank), "y": noise(step)}, 3, (0, 1, 0), (0, 2)),
        (lambda step, _: noise(step), 3, (0, 1, 2), None),
        (lambda step, _: noise(step), 2, (0, 0, 1), None),
        (lambda step, rank: (noise(step, rank), torch.ones(8)), 3, (0, 0, 0), None),
    ],
)
def test_which_samplers_stop_the_run(monkeypatch, batch, replicas, ranks, pair):
    sent = []
    notes = SimpleNamespace(send=lambda _, checksums: sent.append(checksums))
    monkeypatch.setattr("arignote.comm.notes.Notes", lambda *_: notes)
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 3)
    monkeypatch.setattr(same_batches, "_listening", [None])
    for rank in range(3):
        monkeypatch.setattr(same_batches, "_latest_batch", latest := [])
        check = same_batches.InputCheck(SimpleNamespace(rank=1))
        sampler = torch.utils.data.DistributedSampler(range(99), replicas, ranks[rank])
        for step in range(same_batches.PASSES):
            same_batches._after_batch(sampler, batch(step, rank))
            check.note(None, *latest)
    assert same_batches.first_pair_with_one_sampler(sent) == pair


@dataclass
class Batch:
    inputs: torch.Tensor


def noise(*seeds):
    return torch.randn(8, 4, generator=torch.Generator().manual_seed(hash(seeds) % 2**31))


def padded(step, rank):
    """Only the last token of each row tells the workers apart."""
    return torch.cat([torch.full((8, 255), step), torch.full((8, 1), rank)], 1)


@pytest.mark.parametrize(
    ("inputs", "pair"),
    [
        (lambda step, rank: ({"x": noise(step, rank % 2), "flag": None}, rank), (0, 2)),
        (lambda step, rank: Batch(noise(step, rank and 1)), (1, 2)),
        (lambda step, _: [f"text {step}"], (0, 1)),
        (noise, None),
        (padded, None),
        (lambda step, _: (torch.ones(8 - step // 7, 4), step, torch.tensor(step)), None),
        (lambda step, rank: (noise(step), noise(step, rank)), None),
        (lambda step, rank: (noise(step), SimpleNamespace(graph=rank)), None),
        (lambda step, rank: noise(step, rank * (step > 3)), None),
    ],
)
def test_which_inputs_count_as_the_same(monkeypatch, inputs, pair):
    sent = []
    notes = SimpleNamespace(send=lambda _, checksums: sent.append(checksums["inputs"]))
    monkeypatch.setattr("arignote.comm.notes.Notes", lambda *_: notes)
    for rank in range(3):
        check = same_batches.InputCheck(SimpleNamespace(rank=1))
        ended = [check.note(inputs(step, rank)) for step in range(same_batches.PASSES)]
        assert ended == [False] * 7 + [True]
    assert same_batches.first_equal_pair(sent) == pair


@pytest.mark.parametrize(
    ("variables", "given", "of_torchrun", "of_mpi"),
    [
        ({}, {}, None, None),
        ({"MASTER_ADDR": "localhost", "MASTER_PORT": "7"}, {}, "4000", "7"),
        ({"MASTER_ADDR": "0.0.0.0"}, {"rank": 1, "world_size": 2}, "4000", "4000"),
        ({"MASTER_PORT": "7"}, {}, "4000", None),
        ({}, {"init_method": "tcp://127.0.0.1:7", "rank": 1, "world_size": 2}, "4000", "7"),
        ({}, {"init_method": "tcp://127.0.0.1:7", "rank": 0, "world_size": 2}, None, None),
        ({}, {"init_method": "tcp://127.0.0.1:7", "rank": 1, "world_size": 4}, None, None),
        ({}, {"init_method": "tcp://198.51.100.9:7"}, None, None),
        ({"MASTER_ADDR": "localhost"}, {"store": object()}, None, None),
        ({"MASTER_ADDR": "localhost", "ARIGNOTE_STARTED": "1"}, {}, None, None),
    ],
)
def test_where_a_worker_meets_the_others(monkeypatch, variables, given, of_torchrun, of_mpi):
    launched = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": FIRST_HOST, "MASTER_PORT": "4000"}
    launched |= {"ARIGNOTE_MASTER": " ".join(launched.values())}
    for name, value in (launched | {"ARIGNOTE_STARTED": str(os.getpid())} | variables).items():
        monkeypatch.setenv(name, value)
    for has_store, port in ((True, of_torchrun), (False, of_mpi)):
        monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", str(has_store))
        assert master_instead(given) == (port and (FIRST_HOST, port))


def test_marks_allow_for_rounding_and_need_all_workers():
    draw = random.Random(1)
    first = [draw.gauss(0, 1) for _ in range(500)]
    way, other = ([draw.gauss(0, 0.01) for _ in first] for _ in range(2))

    def mark(rank, share):
        sample = [sum(parts) + share * own for *parts, own in zip(first, way, other, strict=True)]
        return weight_marks.name_for(rank, sample, first)

    assert weight_marks.agree(["taken", mark(0, 0), mark(1, 0.003)], 2)
    assert not weight_marks.agree([mark(0, 0), mark(1, 0.2)], 2)
    assert not weight_marks.agree([mark(0, 0), mark(1, 0)], 3)
    assert weight_marks.agree([], 1) is None
    with pytest.raises(UserError, match="final weights differ"):
        check_rule_had_effect(
            {"ARIGNOTE_RULE": "auto"}, has_trained=False, has_divided=False, weights_agree=False
        )
    # Under MPI, a line on stderr carries the name.
    assert re.fullmatch(r"[\w-]{1,255}", mark(1000, 0))


@pytest.mark.parametrize(
    ("how", "rule", "agree"),
    [
        ("averages", "auto", True),
        ("same data", "auto", None),
        pytest.param("averages", "trickle", True, marks=pytest.mark.slow),
        pytest.param("at first", "auto", False, marks=pytest.mark.slow),
        pytest.param("logs", "auto", None, marks=pytest.mark.slow),
    ],
)
def test_a_script_may_average_its_own_gradients(cli, how, rule, agree):
    (control := cli.folder / "control").mkdir()
    first, _ = run(cli, OWN_EXCHANGE, how, ARIGNOTE_RULE=rule, ARIGNOTE_CONTROL=str(control))
    assert weight_marks.agree([mark.name for mark in control.iterdir()], 2) == agree
    exchanges = how in ("averages", "at first")
    assert first.stderr.count("has had no effect so far, because") == exchanges
    assert first.stderr.count("its own gradients, they are sent uncompressed") == exchanges
    assert ("are not training together" in first.stderr) != exchanges
