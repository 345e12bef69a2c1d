"""A standard Lightning script with no Arignote code, used in docs/recipes/lightning.md.

It trains a small CNN on the digits of scikit-learn, which need no download.
"""

import argparse

import lightning
import torch
from lightning.pytorch.loggers import CSVLogger
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split


class Classifier(lightning.LightningModule):
    """A small CNN that classifies digits."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(
            *(nn.Conv2d(1, 64, 3, padding=1), nn.ReLU()),
            *(nn.Conv2d(64, 128, 3, padding=1), nn.ReLU()),
            *(nn.Conv2d(128, 128, 3, padding=1), nn.ReLU()),
            *(nn.MaxPool2d(4), nn.Flatten(), nn.Linear(512, 10)),
        )

    def training_step(self, batch):
        images, labels = batch
        return nn.functional.cross_entropy(self.net(images), labels)

    def validation_step(self, batch):
        images, labels = batch
        self.log("accuracy", (self.net(images).argmax(1) == labels).float().mean())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.003)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--accumulate", type=int, default=4, help="the batches of a step")
arguments = parser.parse_args()

torch.manual_seed(0)
digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
train, test = random_split(TensorDataset(images, torch.tensor(digits.target)), [1536, 261])

trainer = lightning.Trainer(
    max_steps=96,
    accumulate_grad_batches=arguments.accumulate,
    logger=CSVLogger("logs"),
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Classifier(), DataLoader(train, 16, shuffle=True), DataLoader(test, 261))
trainer.print(f"accuracy {trainer.callback_metrics['accuracy']:.1%}")
