"""A script that trains without DDP is told early that its rule does nothing."""

from __future__ import annotations

import pytest
from torch_launch import run_workers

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
        ("no group", "has created no process group"),
        pytest.param("no wrapper", "has wrapped no module", marks=pytest.mark.slow),
        pytest.param("not called", "call the wrapper, not its module", marks=pytest.mark.slow),
    ],
)
def test_the_line_comes_once_and_within_the_loop(cli, case, words):
    first, second = run_workers(cli, 2, "-c", SCRIPT, case, ARIGNOTE_RULE="local-sgd")
    during, after = first.stderr.split("the loop has ended")
    assert during.count("ARIGNOTE_RULE has had no effect") == 1 and words in during
    assert "no effect" not in after + second.stderr
