"""Train with a framework on the "arignote" backend and compare with single-process training.

Usage: `arignote run -n 3 frameworks.py FOLDER NAME...`. The whole dataset is one batch, so the
sample order does not matter, but each worker must get a different part of it.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

SAMPLES = 24
STEPS = 4
FOLDER = sys.argv[1]
KILLED = Path("killed")


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a model and optimizer that are identical on all workers."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 10), nn.Tanh(), nn.Linear(10, 3))
    return model, optimizer_of(model)


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)


def everything() -> TensorDataset:
    """Return the full dataset of random inputs and targets."""
    random = torch.Generator().manual_seed(1)
    return TensorDataset(
        torch.randn(SAMPLES, 6, generator=random), torch.randn(SAMPLES, 3, generator=random)
    )


def share() -> tuple[Tensor, Tensor]:
    """Return this worker's part of the inputs and targets."""
    inputs, targets = everything()[dist.get_rank() :: dist.get_world_size()]
    return inputs, targets


def fit(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterable[tuple[Tensor, Tensor]],
    backward: Callable[[Tensor], Any] = Tensor.backward,
) -> None:
    """Run a plain training loop over `batches`."""
    for inputs, targets in batches:
        optimizer.zero_grad()
        backward(nn.functional.mse_loss(model(inputs), targets))
        optimizer.step()


def check(state: dict[str, Tensor], steps: int = STEPS) -> None:
    """Assert that the weights match single-process training on the full dataset."""
    model, optimizer = build()
    fit(model, optimizer, [everything()[:]] * steps)
    torch.testing.assert_close(dict(state), model.state_dict())


def kill_once() -> None:
    """Arrange for worker 1 to die at step 2 of the next training run, on the first attempt only."""
    KILLED.with_suffix(".wanted").touch()


def step_begins(step: int) -> None:
    if not KILLED.with_suffix(".wanted").exists():
        return
    # Worker 0 has written the checkpoint of the last step.
    dist.barrier()
    if dist.get_rank() == 1:
        with KILLED.with_suffix(".steps").open("a") as steps:
            steps.write(str(step))
        if step == 2 and not KILLED.exists():
            KILLED.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def ddp() -> None:
    model, _ = build()
    parallel = nn.parallel.DistributedDataParallel(model)
    fit(parallel, optimizer_of(parallel), [share()] * STEPS)
    check(model.state_dict())


def sharded() -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return the test model, sharded with FSDP2, and its optimizer."""
    from torch.distributed.fsdp import fully_shard

    model, _ = build()
    for layer in model:
        fully_shard(layer)
    fully_shard(model)
    return model, optimizer_of(model)


def check_sharded(model: nn.Module, steps: int) -> None:
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

    options = StateDictOptions(full_state_dict=True)
    state = get_model_state_dict(model, options=options)
    if dist.get_rank() == 0:
        check(state, steps)


def fsdp() -> None:
    model, optimizer = sharded()
    fit(model, optimizer, [share()] * STEPS)
    check_sharded(model, STEPS)


def save() -> None:
    """Train with FSDP2 and save a sharded checkpoint."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict

    model, optimizer = sharded()
    fit(model, optimizer, [share()] * STEPS)
    weights, state = get_state_dict(model, optimizer)
    dcp.save({"model": weights, "optimizer": state}, checkpoint_id=FOLDER)


def load() -> None:
    """Resume from the sharded checkpoint with any number of workers, and check the result."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    model, optimizer = sharded()
    weights, state = get_state_dict(model, optimizer)
    dcp.load({"model": weights, "optimizer": state}, checkpoint_id=FOLDER)
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=state)
    fit(model, optimizer, [share()] * STEPS)
    check_sharded(model, 2 * STEPS)


def lightning() -> None:
    import lightning as L
    from lightning.pytorch.plugins.environments import MPIEnvironment

    class Module(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model, _ = build()

        def training_step(self, batch: Any, _: int) -> Tensor:
            step_begins(self.global_step)
            return nn.functional.mse_loss(self.model(batch[0]), batch[1])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return optimizer_of(self.model)

    size = dist.get_world_size()
    trainer = L.Trainer(
        accelerator="cpu",
        devices=size,
        strategy="ddp",
        plugins=[MPIEnvironment()],
        max_epochs=STEPS,
        logger=False,
        callbacks=[L.pytorch.callbacks.ModelCheckpoint(FOLDER, save_last=True)],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module()
    trainer.fit(module, DataLoader(everything(), SAMPLES // size, shuffle=True), ckpt_path="last")
    check(module.model.state_dict())


def accelerate() -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    size = dist.get_world_size()
    assert accelerator.num_processes == size
    loader = DataLoader(everything(), SAMPLES // size, shuffle=True)
    model, optimizer, loader = accelerator.prepare(*build(), loader)
    for _ in range(STEPS):
        fit(model, optimizer, loader, accelerator.backward)
    check(accelerator.unwrap_model(model).state_dict())


def transformers() -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Kill(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            step_begins(state.global_step)

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model, _ = build()

        def forward(self, inputs: Tensor, targets: Tensor) -> dict[str, Tensor]:
            return {"loss": nn.functional.mse_loss(self.model(inputs), targets)}

    model, size = Model(), dist.get_world_size()
    arguments = TrainingArguments(
        output_dir=FOLDER,
        use_cpu=True,
        per_device_train_batch_size=SAMPLES // size,
        num_train_epochs=STEPS,
        max_grad_norm=0,
        lr_scheduler_type="constant",
        save_strategy="epoch",
        report_to="none",
        disable_tqdm=True,
    )
    samples = [dict(zip(("inputs", "targets"), sample, strict=True)) for sample in everything()]
    optimizers = (optimizer_of(model), None)
    trainer = Trainer(
        model, arguments, train_dataset=samples, optimizers=optimizers, callbacks=[Kill()]
    )
    trainer.train(get_last_checkpoint(FOLDER) if Path(FOLDER).exists() else None)
    check(model.model.state_dict())


torch.set_default_dtype(torch.float64)
dist.init_process_group("arignote", "mpi://")
for name in sys.argv[2:]:
    globals()[name]()
dist.destroy_process_group()
