"""Train the model from sleeping_ddp.py with several training loops, one after another.

    torchrun ... benchmarks/sleeping_turns.py SECONDS STEPS LOOP...

Worker 0 prints when each step of each loop has ended.
"""

from __future__ import annotations

import inspect
import json
import sys
import time
from functools import partial
from unittest.mock import patch

import torch
import torch.distributed as dist
from sleeping_ddp import Model
from torch import Tensor, nn
from torch.utils.data import DataLoader

WIDTH = 256


def loss_of(model: nn.Module, inputs: Tensor) -> Tensor:
    return nn.functional.mse_loss(model(inputs), inputs.roll(1, 1))


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 1e-4, fused=True)


def plain(model: nn.Module, loader: DataLoader, backend: str | None = None) -> list[float]:
    if dist.get_world_size() > 1:
        group = dist.new_group(backend=backend) if backend else None
        model = nn.parallel.DistributedDataParallel(model, process_group=group)
    optimizer = optimizer_of(model)
    ends = []
    for inputs in loader:
        loss_of(model, inputs).backward()
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.perf_counter())
    return ends


def with_lightning(model: nn.Module, loader: DataLoader) -> list[float]:
    from lightning import LightningModule, Trainer
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    ends = []

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, inputs: Tensor) -> Tensor:
            return loss_of(self.model, inputs)

        def on_train_batch_end(self, *_: object) -> None:
            ends.append(time.perf_counter())

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return optimizer_of(self)

    Trainer(
        accelerator="cpu",
        num_nodes=dist.get_world_size(),
        strategy="ddp" if dist.get_world_size() > 1 else "auto",
        plugins=[TorchElasticEnvironment()],
        max_epochs=1,
        use_distributed_sampler=False,
        barebones=True,
    ).fit(Module(), loader)
    return ends


def with_its_broadcast(model: nn.Module, loader: DataLoader) -> list[float]:
    """Train with Lightning's original SIGTERM broadcast, which Arignote normally patches."""
    from lightning.pytorch.loops import _TrainingEpochLoop as Loop

    name = "_broadcast_sigterm_tensor"
    with patch.object(Loop, name, inspect.unwrap(getattr(Loop, name))):
        return with_lightning(model, loader)


LOOPS = {
    "plain": plain,
    # Through a tunnel, a script that asks for NCCL gets this backend.
    "our backend": partial(plain, backend="arignote"),
    "Lightning": with_lightning,
    "Lightning with its broadcast": with_its_broadcast,
}


def main() -> None:
    seconds, steps, *loops = sys.argv[1:]
    dist.init_process_group("gloo")
    found = []
    for loop in loops:
        torch.manual_seed(0)
        model = Model(WIDTH, float(seconds))
        torch.manual_seed(1 + dist.get_rank())
        ends = LOOPS[loop](model, DataLoader(torch.randn(2 * int(steps), WIDTH), 2))
        found.append([round(end - ends[0], 4) for end in ends])
    dist.barrier()
    if dist.get_rank() == 0:
        sys.stdout.write(f"ends {json.dumps(found)}\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
