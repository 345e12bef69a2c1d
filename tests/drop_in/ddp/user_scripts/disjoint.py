"""Two workers that each see half of the features: `disjoint.py FRAMEWORK`.

Each saves the part of the targets that its model does not explain, on data with all features.
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

STEPS = 80
BATCH = 16
rank = int(os.environ["RANK"])


class Net(nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(super().forward(inputs), labels)}


torch.manual_seed(0)
truth = torch.randn(16, 4) / 4
points = torch.randn(2 * STEPS * BATCH, 16)
own_features = torch.arange(16) % 2 == rank
data = [{"inputs": point, "labels": point @ truth} for point in points * own_features]
net = Net(16, 4)
optimizer = torch.optim.AdamW(net.parameters(), 0.04)


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return optimizer

    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=2, max_epochs=1, logger=False
    )
    trainer.fit(Module(), DataLoader(data, BATCH))


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator()
    model, prepared, loader = accelerator.prepare(net, optimizer, DataLoader(data, BATCH))
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        prepared.step()
        prepared.zero_grad()


def with_trainer():
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        output_dir="out", max_steps=STEPS, per_device_train_batch_size=BATCH, report_to=[]
    )
    Trainer(net, settings, train_dataset=data, optimizers=(optimizer, None)).train()


globals()[f"with_{sys.argv[1]}"]()
targets = points @ truth
unexplained = net(points, targets)["loss"] / targets.square().mean()
torch.save(unexplained.item(), f"unexplained-{rank}.pt")
