"""A module of Lightning, with automatic or manual optimization."""

import argparse
import os

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--manual", action="store_true")
parser.add_argument("--twice", action="store_true")
arguments = parser.parse_args()


class Automatic(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.Tanh())
        self.head = nn.Linear(8, 1)

    def loss(self, batch):
        return nn.functional.mse_loss(self.head(self.body(batch[0])), batch[1])

    def training_step(self, batch):
        return self.loss(batch)

    def validation_step(self, batch):
        self.log("loss", self.loss(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)


class Manual(Automatic):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        for optimizer in self.optimizers():
            optimizer.zero_grad()
            self.manual_backward(self.loss(batch))
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), 0.05) for part in (self.body, self.head)]


def fit(epochs, checkpoint=None):
    automatic = {"accumulate_grad_batches": 2, "gradient_clip_val": 1.0}
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["WORLD_SIZE"]) // int(os.environ["LOCAL_WORLD_SIZE"]),
        max_epochs=epochs,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **({} if arguments.manual else automatic),
    )
    trainer.fit(model, DataLoader(data, 3), DataLoader(data, 10), ckpt_path=checkpoint)
    return trainer


lightning.seed_everything(0)
points = torch.randn(60, 5)
data = TensorDataset(points, points.sin().sum(1, keepdim=True))
model = Manual() if arguments.manual else Automatic()
trainer = fit(4, arguments.resume) if arguments.resume else fit(2)
if arguments.twice:
    trainer = fit(2)
trainer.save_checkpoint("last.ckpt")
trainer.validate(model, DataLoader(data, 10), verbose=False)
if trainer.is_global_zero:
    torch.save(model.state_dict(), "weights.pt")
