"""`arignote compare` with real workers."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest
from safetensors.torch import load_file

from arignote.recorder.events import read_events

DDP = ("--rule", "arignote.bench.ddp:DDP")
MODEL = """
from arignote import Model
from torch import nn

class Net(Model):
    defaults = {"run.data": "digits"}

    def build(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    def loss(self, batch):
        return self.module[1](batch.inputs.flatten(1)).square().mean()
"""


@pytest.mark.slow
def test_an_interrupted_comparison_with_ddp(
    cli: Any, wait_until: Any, worker_processes: Any, relative_difference: Any
) -> None:
    data = "synthetic:1x8x8,10,train=640,validation=64"
    command = ("compare", "digits-mlp", "--data", data, "--epochs", "15")
    ddp, bsp = (cli.folder / f"runs/compare/{rule}-auto-n2-seed0" for rule in ("ddp", "bsp"))
    process = cli.start(*command)
    wait_until(lambda: (ddp / "checkpoints/best.json").exists(), "ddp has saved nothing")
    os.killpg(process.pid, signal.SIGINT)  # as Ctrl-C does
    assert process.wait() == 130
    process.communicate()
    assert worker_processes() == []
    out = cli(*command).out
    assert "| ddp  | gloo " in out
    kinds = [[event["event"] for event in read_events(run)] for run in (bsp, ddp)]
    assert [each.count("start") for each in kinds] == [1, 2]
    # With equal batches, it computes the same as our own rule.
    weights = [load_file(max(r.glob("checkpoints/*/weights.safetensors"))) for r in (bsp, ddp)]
    assert relative_difference(*weights) < 1e-5
    # In the last step of an epoch, a worker may have no samples.
    odd = ("--data", "synthetic:1x8x8,10,train=65,validation=8", "--epochs", "2", "-n", "2")
    assert "finished: 4 steps, 130 samples" in cli("train", "digits-mlp", *DDP, *odd).out
    (cli.folder / "net.py").write_text(MODEL)
    assert (
        "a model whose loss method calls self.module(...)"
        in cli("train", "net.py:Net", *DDP, code=2).err
    )
    assert (
        "only supports an arignote.Model on CPUs" in cli("train", "lsgan-digits", *DDP, code=2).err
    )
