"""No wait is silent, and only one that cannot end is blamed on the batches."""

import math
import re
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from pretended_hosts import run_on_hosts

from arignote.base import failure, wording
from arignote.comm import diagnosis
from arignote.drop_in.checks import stalls
from arignote.drop_in.checks.stalls import (
    BUFFERS,
    ENDED,
    EXCHANGE,
    PASS,
    Position,
    awaited,
    describe_mismatch,
)
from arignote.drop_in.tracking.collectives import line_in

NAMES = ["worker 0", "worker 1", "worker 2"]
CALLS = {48: PASS, 49: PASS, 50: PASS}
IN_PASS = Position(50, PASS, 50, PASS, "train.py:5")
SCRIPT = """
import os, sys, time, torch, torch.distributed as dist
from arignote.drop_in.checks import stalls
from arignote.drop_in.tracking import collectives
dist.init_process_group("gloo")
rank, how = dist.get_rank(), sys.argv[1]
def say(line, plain=stalls.say):
    plain(line)
    open("said", "w").close()
def wait_for_line():
    while not os.path.exists("said"):
        time.sleep(0.01)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
stalls.say = say
for step in range(10 if how in ("evaluates", "aborts") or rank == 0 else 9):
    if step == 8:
        stalls.SPEAK_SECONDS = 6.0
    model(torch.randn(8, 4)).sum().backward()
if how == "evaluates":
    rank or wait_for_line()
    dist.barrier()
elif how == "freezes" and rank:
    collectives.stalls.stop()
    wait_for_line()
    model(torch.randn(8, 4)).sum().backward()
elif how == "reduces":
    dist.all_reduce(torch.ones(()), async_op=True)
    wait_for_line()
    os._exit(1)
elif how == "aborts":
    collectives.stalls.begin("all_reduce" if rank else "barrier")
    wait_for_line()
    raise RuntimeError("NCCL communicator was aborted")
elif how == "cleans up":
    try:
        raise ValueError("the real cause")
    finally:
        collectives.stalls.leave(stalls.LEFT_GROUP)
        while not collectives.stalls._cause:
            time.sleep(0.01)
"""
WITH_SESSION = """
import os, sys, time, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from arignote.comm import diagnosis
from arignote.drop_in.checks import stalls
dist.init_process_group("gloo")
rank, how = dist.get_rank(), sys.argv[1]
def say(line, plain=stalls.say):
    plain(line)
    if line.endswith(tuple(f":{evaluate.__code__.co_firstlineno + n}" for n in (1, 2))):
        open("said", "w").close()
def evaluate():
    while not os.path.exists("said"):
        time.sleep(0.01)  # evaluates
stalls.say = say
wrap = fully_shard if how == "sharded" else torch.nn.parallel.DistributedDataParallel
model = wrap(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(24):
    if step == 11:
        dist.barrier()
        stalls.SPEAK_SECONDS, diagnosis.LONG_WAIT_SECONDS = 3.0, 2.0
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()
    if step == 12:
        rank or evaluate()
        how != "barrier" or dist.barrier()
"""
LEAVES = """
import time, torch, torch.distributed as dist
from arignote.drop_in.checks import stalls
dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(10_000):
    if step == 4:
        dist.barrier()
        stalls.SPEAK_SECONDS = 3.0
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()
    if step == 8 and rank == 0:
        dist.destroy_process_group()
        time.sleep(6)
        break
"""


@pytest.mark.parametrize(
    ("theirs", "is_blamed"),
    [
        (Position(50, "all_reduce", 49, "all_reduce", "train.py:9"), True),
        (Position(50, ENDED, 49), True),
        (Position(49, PASS, 49, "", "evaluate.py:3"), False),
        (Position(49, PASS, 49, BUFFERS), False),
        (IN_PASS, False),
        (Position(51, "barrier", 50, "barrier"), False),
    ],
)
def test_the_batches_are_blamed_only_if_the_calls_differ(theirs, is_blamed):
    line = describe_mismatch(0, {0: IN_PASS, 1: theirs}, CALLS, NAMES)
    assert ("same number of batches" in line) == bool(line) == is_blamed


def test_a_worker_with_a_further_batch_may_wait_in_the_broadcast_of_buffers():
    positions = {0: Position(49, PASS, 49, BUFFERS), 1: Position(50, "barrier", 49, "barrier")}
    assert "number of batches" in describe_mismatch(1, positions, CALLS | {50: "barrier"}, NAMES)


def test_a_call_that_has_returned_is_named_if_it_was_the_wrong_one():
    positions = {0: IN_PASS, 1: Position(51, PASS, 50, PASS)}
    line = describe_mismatch(1, positions, CALLS | {50: "all_reduce", 51: PASS}, NAMES)
    assert line.startswith("worker 1 has started all_reduce, but worker 0 is at a backward pass")


def test_who_is_awaited():
    def of(*others, own=IN_PASS):
        return awaited(0, dict(enumerate([own, *others])), NAMES)

    assert of(IN_PASS, Position(49, PASS, 49, "", "a.py:3")) == "worker 2, which is at a.py:3"
    assert of(IN_PASS, IN_PASS).startswith("the network")
    assert of(IN_PASS) == ""
    computing, in_forward = IN_PASS._replace(inside=""), IN_PASS._replace(inside=BUFFERS)
    assert of(in_forward, computing, own=in_forward) == "worker 2, which is at train.py:5"
    assert of(computing, computing, own=computing) == ""


@pytest.mark.parametrize(
    ("module", "file"),
    [
        ("__main__", "train.py"),
        ("deepspeed", "deepspeed/__init__.py"),
        ("library.data", "library/data/__init__.py"),
        ("library.data", "library/data.py"),
    ],
)
def test_a_line_names_the_file_within_its_package(module, file):
    names = {"__name__": module, "sys": sys} | ({"__path__": []} if "__init__" in file else {})
    frame = eval(compile("sys._getframe()", f"/somewhere/{file}", "eval"), names)
    assert line_in(frame) == f"{file}:1"


def test_the_passes_of_a_session_show_who_is_behind():
    own = Position(3, "barrier", 0, EXCHANGE, "train.py:5", session_passes=41)
    positions = {0: own, 1: own, 2: own._replace(inside="", line="a.py:3", session_passes=40)}
    assert awaited(0, positions, NAMES) == "worker 2, which is at a.py:3"


@pytest.mark.parametrize(("later", "waits"), [(60, True), (61, False)])
def test_a_worker_that_evaluates_waits_for_none_that_still_trains(monkeypatch, later, waits):
    said = []
    monkeypatch.setattr(stalls, "say", said.append)
    monkeypatch.setattr(diagnosis, "named_at", -math.inf)
    peers = [SimpleNamespace(rank=rank, host=host) for rank, host in enumerate("ab")]
    watch = stalls.StallWatch(MagicMock(rank=0, size=2, others=[1], peers=peers), lambda _: "a:9")
    watch.session_passes = lambda: 90
    watch._since -= 2 * stalls.SPEAK_SECONDS
    for passes in (60, later):
        watch._keep_answer(1, Position(0, "", 0, session_passes=passes))
    watch._look(time.monotonic())
    assert bool(said) == waits


@pytest.mark.parametrize("advice", [wording.SAME_NUMBER_OF_BATCHES, wording.SAME_COLLECTIVES])
def test_mismatched_workers_are_blamed_on_trickle_only_after_a_switch(monkeypatch, advice):
    monkeypatch.setattr(failure, "advice", "")
    assert failure.with_advice(advice) == advice
    monkeypatch.setattr(failure, "advice", "--rule qsgd avoids it")
    message = failure.with_advice(f"worker 1 is at barrier (train.py:7). {advice}")
    assert message.startswith("worker 1 is at barrier (train.py:7). A possible cause is")
    assert message.endswith(f"identical. Otherwise, {advice[0].lower()}{advice[1:]}")
    assert "qsgd" in failure.with_advice("the learning rates differ")


def said_by(cli, how, **options):
    (cli.folder / "train.py").write_text(SCRIPT)
    path = f"{Path(__file__).parents[2] / 'support/helpers'}:{cli.environment['PYTHONPATH']}"
    variables = {"ARIGNOTE_RULE": "qsgd:bits=8", "PYTHONPATH": path}
    return [one.stderr for one in run_on_hosts(cli, "ab", "train.py", how, **variables, **options)]


def test_a_long_evaluation_is_named_without_blame(cli):
    _, second = said_by(cli, "evaluates")
    line = (
        r"worker 1 on b has been waiting for \d+ s at barrier \(train.py:\d+\) for worker 0 on a,"
    )
    line += " which is"
    assert re.search(line, second) and "batches" not in second


@pytest.mark.parametrize(
    ("how", "rule", "connect", "place"),
    [
        ("barrier", "trickle:one_in=3,delay=1", "direct", "barrier"),
        ("steps", "trickle:one_in=3,delay=1", "direct", "the rule's exchange"),
        pytest.param("barrier", "trickle", "tunnel", "barrier", marks=pytest.mark.slow),
        pytest.param("steps", "bsp", "direct", "the rule's exchange", marks=pytest.mark.slow),
        pytest.param("sharded", "trickle", "direct", "the rule's exchange", marks=pytest.mark.slow),
    ],
)
def test_a_rule_with_a_session_names_a_wait_in_the_same_line(cli, how, rule, connect, place):
    (cli.folder / "train.py").write_text(WITH_SESSION)
    variables = {"ARIGNOTE_RULE": rule, "ARIGNOTE_CONNECT": connect}
    _, second = run_on_hosts(cli, "ab", "train.py", how, **variables)
    evaluates = WITH_SESSION.partition("# evaluates")[0].count("\n") + 1
    line = (
        rf"worker 1 on b has been waiting for \d+ s at {place} \(train.py:\d+\) for worker 0 on a, "
    )
    assert re.search(rf"{line}which is at train.py:({evaluates}|{evaluates - 1})\n", second.stderr)
    assert not re.search("waiting for worker 0 .*since|batches", second.stderr)


@pytest.mark.slow
def test_a_wait_whose_cause_is_named_gets_no_second_line(cli):
    (cli.folder / "train.py").write_text(LEAVES)
    rule = "trickle:one_in=3,delay=1"
    _, second = run_on_hosts(cli, "ab", "train.py", ARIGNOTE_RULE=rule, code=[0, 2])
    assert "run will stop when worker" in second.stderr and "has been waiting" not in second.stderr


@pytest.mark.slow
def test_a_worker_that_does_not_answer_is_named(cli):
    first, _ = said_by(cli, "freezes")
    assert re.search(r"no response from worker 1 on b, .* pass \(train.py:\d+\)", first)


def test_a_batch_too_few_is_named_although_the_workers_would_wait_on(cli):
    first, _ = said_by(cli, "reduces", code=1)
    assert first.count("number of batches") == 2 and "number of batches" in first.splitlines()[-1]
    assert re.search(r"after 10 backward .* worker 1 on b is at all_reduce .* of batches", first)


def test_an_error_outside_our_calls_ends_with_the_cause_too(cli):
    first, _ = said_by(cli, "aborts", code=1)
    assert "was aborted" in first and "is at all_reduce" in first.splitlines()[-1]


def test_an_error_with_a_long_cleanup_stays_the_last_line(cli):
    _, second = said_by(cli, "cleans up", code=1)
    assert second.splitlines()[-1].endswith("ValueError: the real cause")


def test_a_worker_that_has_ended_early_is_named_after_the_traceback(cli):
    first, _ = said_by(cli, "ends", code=[1, 0])
    assert re.search(
        "end of its script after 9 backward passes. .* of batches", first.splitlines()[-1]
    )
