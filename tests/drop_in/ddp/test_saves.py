"""Only some workers save, because their own validation losses differ."""

from __future__ import annotations

import re

import pytest
from torch_launch import started_workers

SCRIPT = """
import sys, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
dist.init_process_group("gloo")
group = dist.new_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for epoch in range(6):
    for _ in range(2):
        model(torch.randn(6, 4)).square().mean().backward()
        optimizer.step()
    is_best = epoch < 2 or (epoch == int(sys.argv[1]) and dist.get_rank() == int(sys.argv[2]))
    if is_best and "alone" in sys.argv:
        dist.barrier()
    elif is_best and "async" in sys.argv:
        dcp.async_save(model.state_dict(), checkpoint_id="best", process_group=group).result()
    elif is_best:
        dcp.save(model.state_dict(), checkpoint_id="best")
    if "barrier" in sys.argv:
        dist.barrier()
    if "async_op" in sys.argv:
        dist.all_reduce(torch.ones(1), async_op=True).wait()
dist.destroy_process_group()
"""
SAVE = r"a checkpoint save \(train.py:1[57]\).*validation losses .* all-reduced loss"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("2 0", SAVE),
        ("2 1 barrier", SAVE),
        ("5 1", SAVE),
        ("2 1 async", SAVE),
        ("2 0 alone", "at barrier .* on its own to save a checkpoint"),
    ],
)
def test_the_error_names_the_save(cli, arguments, words):
    (cli.folder / "train.py").write_text(SCRIPT)
    rule = "trickle:one_in=3,delay=1"
    with started_workers(cli, 2, "train.py", *arguments.split(), ARIGNOTE_RULE=rule) as waits:
        ended = [wait() for wait in waits]
    # A worker that has finished before the other one saves has no error.
    failed = [one for one in ended if one.returncode]
    assert failed
    for one in failed:
        assert one.returncode == 2 and re.search(f"error: .*{words}", one.stderr), one.stderr
        assert "Traceback" not in one.stderr


@pytest.mark.slow
def test_the_save_is_named_if_the_other_worker_waits_outside_of_its_call(cli):
    (cli.folder / "train.py").write_text(SCRIPT)
    rule = "trickle:one_in=3,delay=1"
    with started_workers(cli, 2, "train.py", 2, 0, "async_op", ARIGNOTE_RULE=rule) as waits:
        saver = waits[0]()
    assert saver.returncode == 2 and re.search(f"error: .*{SAVE}", saver.stderr), saver.stderr
