"""The Theano-MPI paper's models for `arignote train`. As a script, this is a plain PyTorch loop."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from timing import DEVICE, HAS_GPU, Stopwatch, job
from torch import nn

import arignote
from arignote.data.base import Batch, open_data
from arignote.models.alexnet import AlexNet
from arignote.models.googlenet import GoogLeNet


class TakesTurns(arignote.Model):
    """Waits for the GPU in the first step, and releases it after the second epoch."""

    _stopwatch: Stopwatch | None = None

    def loss(self, batch: Batch) -> torch.Tensor:
        loss = super().loss(batch)
        if self._stopwatch is None:
            from mpi4py import MPI

            self._stopwatch = Stopwatch(MPI.COMM_WORLD.Barrier)
        return loss

    def on_epoch_end(self, epoch: int, metrics: Mapping[str, float]) -> None:
        if epoch == 2 and self._stopwatch is not None:
            self._stopwatch.report()


class Alexnet(TakesTurns, AlexNet):
    """The built-in AlexNet."""


class Googlenet(TakesTurns, GoogLeNet):
    """The built-in GoogLeNet."""


def main() -> None:
    """Train on one batch that stays on the device, with the engine's default precision."""
    size, side = (2, 64) if job.is_tiny else (job.batch, 224)
    model = AlexNet() if job.task == "alexnet" else GoogLeNet()
    model.dataset = open_data(f"synthetic:3x{side}x{side},1000,train=1", augment="none")
    module: nn.Module = model.build().to(DEVICE, memory_format=torch.channels_last)
    model.module = module
    optimizer = torch.optim.SGD(module.parameters(), 1e-4, 0.9, weight_decay=5e-4, fused=True)
    images = torch.randn(size, side, side, 3, device=DEVICE).permute(0, 3, 1, 2)
    batch = Batch(images, torch.randint(1000, (size,), device=DEVICE))

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast(DEVICE.type, torch.bfloat16, enabled=HAS_GPU):
            loss = model.loss(batch)
        loss.backward()
        optimizer.step()

    step()
    stopwatch = Stopwatch()
    for _ in range(job.warm + job.steps):
        step()
        stopwatch.end_step()
    stopwatch.profile(step)
    stopwatch.report()


if __name__ == "__main__":
    main()
