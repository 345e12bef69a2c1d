"""A framework trains, saves and resumes: `resumed.py FRAMEWORK STEPS [compile]`.

Two workers each see half of the features. The result has the steps of this run, and the part of
the targets that the model does not explain, after the first step and after the last.
"""

import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

EPOCH_STEPS, BATCH = 20, 16
rank, steps, compiles = int(os.environ["RANK"]), int(sys.argv[2]), "compile" in sys.argv


class Net(nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(super().forward(inputs), labels)}


torch.manual_seed(0)
truth = torch.randn(16, 4) / 4
points = torch.randn(2 * EPOCH_STEPS * BATCH, 16)
own_features = torch.arange(16) % 2 == rank
data = [{"inputs": point, "labels": point @ truth} for point in points * own_features]
net = Net(16, 4)
optimizer = torch.optim.AdamW(net.parameters(), 0.04)
history = []


@torch.compiler.disable
def note(*_):
    history.append(float((net.weight.detach().T - truth).square().sum() / truth.square().sum()))


optimizer.register_step_post_hook(note)


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.compile(net, backend="aot_eager") if compiles else net

        def training_step(self, batch):
            loss = self.net(**batch)["loss"]
            self.log("loss", loss, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return optimizer

    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=2, max_steps=steps, **options
    )
    saved = Path("last.ckpt")
    trainer.fit(Module(), DataLoader(data, BATCH), ckpt_path=saved if saved.exists() else None)
    trainer.save_checkpoint(saved)


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(dynamo_backend="aot_eager" if compiles else "no")
    model, prepared, loader = accelerator.prepare(net, optimizer, DataLoader(data, BATCH))
    done = 0
    if Path("state").exists():
        accelerator.load_state("state")
        done = int(optimizer.state[net.weight]["step"])
    for _ in range(done, steps, EPOCH_STEPS):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            prepared.step()
            prepared.zero_grad()
    accelerator.save_state("state")
    accelerator.wait_for_everyone()


def with_trainer():
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        output_dir="out",
        max_steps=steps,
        per_device_train_batch_size=BATCH,
        lr_scheduler_type="constant",
        torch_compile_backend="aot_eager" if compiles else None,
        disable_tqdm=True,
        report_to=[],
    )
    trainer = Trainer(net, settings, train_dataset=data, optimizers=(optimizer, None))
    trainer.train(resume_from_checkpoint=any(Path().glob("out/checkpoint-*")))


globals()[f"with_{sys.argv[1]}"]()
result = {"steps": len(history), "at_first": history[0], "unexplained": history[-1]}
