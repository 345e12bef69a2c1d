"""DDP, FSDP, Lightning and Accelerate over the backend, on several hosts."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

PROGRAM = str(Path(__file__).parents[1] / "support/worker_checks/frameworks.py")


@pytest.mark.slow
def test_the_weights_of_one_process(netlab: Any) -> None:
    run = [sys.executable, "-m", "arignote", "run", "--hosts", "h0:2,h1:1"]
    netlab("2", "1gbit", "--", *run, PROGRAM, ".", "ddp", "fsdp", "lightning", "accelerate")


RING = """
import torch, torch.distributed as dist
from arignote.compat.torch_backend import collectives

calls, ring = [], collectives._reduce_in_ring
collectives._reduce_in_ring = lambda *given: calls.append(1) or ring(*given)
dist.init_process_group("arignote")
whole = torch.arange(1_000_003, dtype=torch.float32)
for operation, factor in ((dist.ReduceOp.SUM, 6), (dist.ReduceOp.MAX, 3)):
    vector = whole * (1 + dist.get_rank())
    dist.all_reduce(vector, operation)
    assert torch.equal(vector, whole * factor)
assert len(calls) == 2
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_large_tensors_are_reduced_in_a_ring(netlab: Any) -> None:
    (netlab.folder / "ring.py").write_text(RING)
    run = [sys.executable, "-m", "arignote", "run", "--hosts", "h0:1,h1:1,h2:1"]
    netlab("3", "1gbit", "--", *run, "ring.py")
