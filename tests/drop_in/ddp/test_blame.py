"""A failed run suggests dropping the rule only if there is evidence that the rule is the cause."""

import pytest
import torch
from pretended_hosts import run_on_hosts

from arignote.base import failure

ADVICE = "The script may run without ARIGNOTE_RULE."
RULE_CODE = """
def forward(original, *arguments, **options):
    return original(*arguments, **options)
def call(function):
    return function()
def has_bug():
    return [][0]
def fail_with(error):
    raise error
"""


def module(name, code):
    exec(code, namespace := {"__name__": name})
    return namespace


rule = module("arignote.drop_in.qsgd.example", RULE_CODE)
fully_shard = module("torch.example", "def f(message): raise ValueError(message)")["f"]


@pytest.fixture(autouse=True)
def under_a_rule(monkeypatch):
    monkeypatch.setenv("ARIGNOTE_RULE", "qsgd")
    monkeypatch.delenv("ARIGNOTE_STARTED", raising=False)
    monkeypatch.setattr(failure, "substituted_arguments", {"mesh"})


def last_line(function, *arguments):
    with pytest.raises(Exception) as caught:
        function(*arguments)
    return failure.describe(caught.value, 0).text().splitlines()[-1]


def script_with_bug():
    raise ValueError("the mesh file is empty")


def framework_around_a_bug():
    try:
        rule["has_bug"]()
    except IndexError as error:
        raise RuntimeError("training failed") from error


@pytest.mark.parametrize(
    "call",
    [
        (rule["has_bug"],),
        (framework_around_a_bug,),
        (rule["forward"], fully_shard, "expected a 1D DeviceMesh"),
    ],
)
def test_the_rule_is_blamed_for_its_own_code_and_arguments(call):
    assert last_line(*call).endswith(ADVICE)


@pytest.mark.parametrize(
    "call",
    [
        (rule["forward"], script_with_bug),
        (rule["forward"], fully_shard, "reshard_after_forward must be a bool"),
        (fully_shard, "expected a 1D DeviceMesh"),
        (rule["forward"], torch.mm, torch.ones(2, 3), torch.ones(2, 3)),
        (rule["call"], fully_shard),
        (rule["fail_with"], OSError(28, "No space left on device")),
        (rule["fail_with"], RuntimeError("Timed out waiting 1000ms for recv operation")),
        (rule["fail_with"], RuntimeError("CUDA error: device-side assert triggered")),
        (rule["fail_with"], torch.distributed.DistBackendError("watchdog")),
    ],
)
def test_any_other_error_comes_last(call):
    assert "Error: " in last_line(*call)


SCRIPT = """
import sys, torch, torch.distributed as dist
from arignote.base.failure import describe
dist.init_process_group("gloo")
DDP = torch.nn.parallel.DistributedDataParallel
model = DDP(torch.nn.Sequential(torch.nn.Linear(4, 1), torch.nn.Sigmoid()))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(3):
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
for mistake in (
    lambda: DDP(torch.nn.Linear(4, 1), device_ids=[0, 1]),
    lambda: DDP(torch.nn.Linear(4, 1), no_such_option=1),
    lambda: dist.all_reduce("no tensor"),
    lambda: dist.all_reduce(torch.ones(1), no_such_option=1),
    lambda: optimizer.step(lambda: 1 / 0),
    lambda: model(torch.ones(2, 4)).mul_(2).sum().backward(),
):
    try:
        mistake()
    except Exception as error:
        assert not describe(error, 0).doubt, describe(error, 0).text()
    else:
        raise AssertionError("no error")
from torch.distributed.fsdp import fully_shard
import arignote.drop_in.fsdp.hosts
arignote.drop_in.fsdp.hosts.mesh_for = lambda *_, **__: None
fully_shard(torch.nn.Linear(4, 1))
"""


@pytest.mark.parametrize("name", ["qsgd:bits=8", "trickle"])
def test_a_real_rule_is_blamed_for_its_bug_but_not_for_the_scripts_mistakes(cli, name):
    (cli.folder / "train.py").write_text(SCRIPT)
    ends = run_on_hosts(cli, "ab", "train.py", ARIGNOTE_RULE=name, code=1)
    assert not any("AssertionError" in one.stderr for one in ends), ends
    lines = [one.stderr.splitlines()[-1] for one in ends]
    assert any("this AttributeError" in line and line.endswith(ADVICE) for line in lines), ends
