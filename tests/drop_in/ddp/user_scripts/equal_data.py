"""Training with clipping, where all workers get the same batches: `equal_data.py KIND [PRECISION]`.

Each worker saves the change of its weights, and the norms of the gradients before the clipping.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

STEPS, MOST_NORM = 24, 0.5
kind, precision = (*sys.argv[1:], "float32")[:2]


class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, width), nn.Tanh(), nn.Linear(width, 4))

    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(self.layers(inputs).float(), labels)}


torch.manual_seed(0)
points = torch.randn(8 * STEPS, 16)
loader = DataLoader([{"inputs": point, "labels": 2 * point[:4]} for point in points], 8)
# Large tensors take another way through a rule than small ones.
net, norms = Net(70_000 if kind == "compiled" else 32), []
start = parameters_to_vector(net.parameters()).detach()
optimizer = torch.optim.AdamW(net.parameters(), 1e-5 if kind == "compiled" else 0.01, eps=1e-3)
# The first steps overflow with this scale.
scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20) if precision == "fp16" else None


def give_scaler(accelerator):
    """Do what Accelerate does for fp16 on a GPU; on a CPU it would train in float32."""
    if scaler is not None:
        accelerator.scaler, accelerator.native_amp = scaler, True


def with_lightning():
    import lightning
    from lightning.pytorch.plugins import MixedPrecision

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def on_before_optimizer_step(self, optimizer):
            norms.append(parameters_to_vector(p.grad for p in self.parameters()).norm())

        def configure_optimizers(self):
            return optimizer

    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=2,
        plugins=MixedPrecision("bf16-mixed" if scaler is None else "16-mixed", "cpu", scaler),
        gradient_clip_val=MOST_NORM,
        use_distributed_sampler=False,
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), loader)


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(mixed_precision=precision)
    give_scaler(accelerator)
    # Accelerate holds the scheduler back in a step that the GradScaler has skipped.
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
    model, prepared, scheduler = accelerator.prepare(net, optimizer, scheduler)
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        norms.append(accelerator.clip_grad_norm_(model.parameters(), MOST_NORM))
        prepared.step()
        scheduler.step()
        prepared.zero_grad()


def with_trainer():
    from transformers import Trainer, TrainingArguments

    class WithEqualData(Trainer):
        def get_train_dataloader(self):
            return loader

    settings = TrainingArguments(
        output_dir="out",
        max_steps=STEPS,
        max_grad_norm=MOST_NORM,
        use_cpu=True,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
        **{precision: True},
    )
    trainer = WithEqualData(net, settings, optimizers=(optimizer, None))
    give_scaler(trainer.accelerator)
    trainer.train()
    norms.extend(entry["grad_norm"] for entry in trainer.state.log_history if "grad_norm" in entry)


def with_compiled():
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(net)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    for batch in loader:
        model(**batch)["loss"].backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), MOST_NORM))
        step()
        optimizer.zero_grad()


globals()[f"with_{kind}"]()
assert len(norms) == STEPS
change = parameters_to_vector(net.parameters()).detach() - start
torch.save({"change": change, "norms": torch.tensor(norms)}, f"result-{os.environ['RANK']}.pt")
