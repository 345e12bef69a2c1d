"""The collectives of frameworks are named with their place, and with what helps."""

from __future__ import annotations

import re

import pytest
from torch_launch import run_workers

pytestmark = pytest.mark.slow

ACCELERATE = """
import accelerate, torch
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.randn(120, 4))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
accelerator = accelerate.Accelerator()
loader = torch.utils.data.DataLoader(Stream(), 2)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for batch in loader:
    accelerator.backward(model(batch).square().mean())
    optimizer.step()
    optimizer.zero_grad()
accelerator.end_training()
"""
LIGHTNING = """
import lightning, torch
class Line(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, batch):
        return self.layer(batch).square().mean()
    validation_step = training_step
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, logger=False,
    enable_checkpointing=False, enable_progress_bar=False,
)
model, loader = Line(), torch.utils.data.DataLoader(torch.randn(120, 4), 2)
trainer.fit(model, loader)
import sys, arignote.drop_in.frameworks.lightning as ours
for ours.HARMLESS_SECONDS in (1000, 0):
    print("VALIDATION", file=sys.stderr)
    trainer.validate(model, loader)
"""


def told(cli, script):
    (cli.folder / "train.py").write_text(script)
    variables = {"ARIGNOTE_RULE": "trickle", "LOCAL_WORLD_SIZE": "2"}
    return run_workers(cli, 2, "train.py", **variables)[0].stderr


def test_accelerate_broadcasts_the_batches_of_a_stream(cli):
    (line,) = re.findall(".*collective calls in the script.*", told(cli, ACCELERATE))
    assert "accelerate/data_loader.py:" in line and "dispatch_batches=False" in line


def test_lightning_is_only_warned_of_a_long_broadcast_before_it_validates(cli):
    before, _, text = told(cli, LIGHTNING).rpartition("VALIDATION")
    assert "collective calls in the script" not in before and "weights from worker 0" not in before
    (line,) = re.findall(".*weights from worker 0.*", text)
    assert "Lightning broadcasts the weights in validate" in line
