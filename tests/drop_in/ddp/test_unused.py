"""A script that trains without DDP is told early that its rule does nothing."""

from __future__ import annotations

import itertools
from unittest.mock import Mock

import pytest
from torch_launch import run_workers

from arignote.drop_in.checks import unused_rule
from arignote.session.record import Record

SCRIPT = """
import sys, torch
model = module = torch.nn.Linear(2, 1)
if sys.argv[1] != "no group":
    torch.distributed.init_process_group("gloo")
if sys.argv[1] == "not called":
    model = torch.nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(20):
    module(torch.ones(2)).backward()
    optimizer.step()
print("the loop has ended", file=sys.stderr)
"""


@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("no group", "did not create a process group"),
        pytest.param("no wrapper", "did not wrap a model", marks=pytest.mark.slow),
        pytest.param("not called", "call the wrapper instead of", marks=pytest.mark.slow),
    ],
)
def test_the_line_comes_once_and_within_the_loop(cli, case, words):
    first, second = run_workers(cli, 2, "-c", SCRIPT, case, ARIGNOTE_RULE="local-sgd")
    during, after = first.stderr.split("the loop has ended")
    assert during.count("ARIGNOTE_RULE has had no effect") == 1 and words in during
    assert "no effect" not in after + second.stderr


def test_the_line_comes_in_the_fifth_step(monkeypatch, capsys):
    monkeypatch.setattr(unused_rule, "of_process", Record(needs_wrapper=True, rank=0))
    for step in range(1, 8):
        unused_rule.note_step()
        assert ("no effect" in capsys.readouterr().err) == (step == 5)


def test_updates_by_hand_get_a_warning_and_then_an_error(monkeypatch):
    monkeypatch.setattr(unused_rule, "of_process", Record())
    monkeypatch.setattr(unused_rule, "refuse", Mock())
    session = Mock(record=Record(), optimizers=[], checksum=itertools.count().__next__)
    for passes in range(1, 257):
        session.record.passes = passes
        unused_rule.look_for_unseen_updates(session)
        assert session.warn.call_count == (passes >= 4)
        assert unused_rule.refuse.called == (passes == 256)
