"""No worker trains alone in silence."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import arignote

SCRIPT = """
import torch
import torch.distributed as dist
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters())
{before}
model(torch.ones(2)).sum().backward()
optimizer.step()
{after}
"""
OURS, GLOO = 'dist.init_process_group("arignote")', 'dist.init_process_group("gloo")'
DDP = "model = torch.nn.parallel.DistributedDataParallel(model)"
HOROVOD = "import arignote.horovod as hvd; hvd.init()"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("before", "after", "warns"),
    [
        (OURS, "dist.barrier(); dist.destroy_process_group()", True),
        slow("", "", True),
        slow(f"{OURS}; {DDP}", "", False),
        slow(OURS, "dist.all_reduce(model.weight.data)", False),
        slow(f"{OURS}; optimizer.step = int", "", False),
        slow(f"{GLOO}; {DDP}", "dist.destroy_process_group()", False),
        slow(f"import arignote; arignote.barrier(); {GLOO}", "", True),
        slow(f"import arignote; arignote.barrier(); {GLOO}; {DDP}", "", False),
        slow("import arignote; arignote.rank()", "arignote.allreduce(model.weight)", False),
        slow("import arignote; arignote.rank()", "from mpi4py import MPI", False),
        slow(f"{HOROVOD}; optimizer = hvd.DistributedOptimizer(optimizer)", "", False),
    ],
)
def test_workers_that_never_exchange(cli, before, after, warns):
    (cli.folder / "train.py").write_text(SCRIPT.format(before=before, after=after))
    printed = cli("run", "-n", "2", "train.py").err
    assert len(re.findall("are not training together.*DistributedDataParallel", printed)) == warns


@pytest.mark.slow
def test_accelerate_on_cpus(cli):
    program = Path(__file__).parents[1] / "support/worker_checks/not_alone.py"
    printed = cli("run", "-n", "2", str(program))
    assert "all hold" in printed.out
    assert not re.search("train(ing)? together", printed.err)


def test_spawn_refuses_what_accelerate_has_set_up_for_one_process():
    from accelerate import PartialState

    state = object.__new__(PartialState)  # TrainingArguments and an Accelerator hold one.
    arguments = {"rate": 0.1, "state": state}
    with pytest.raises(arignote.UserError, match="Create it inside the function, after"):
        arignote.spawn(lambda held: held["rate"] and held["state"].num_processes, arguments)
