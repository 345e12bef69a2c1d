"""A model can add its own metrics, and end the run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
import torch
from torch import nn

from arignote import Batch, Dataset, Model

MEAN = pytest.approx(2 * 3 / 40)


class Line(Dataset):
    """y = 2 x."""

    classes, sample_shape = (), (1,)
    train_size, validation_size = 40, 7

    @classmethod
    def open(cls, spec: Any, *, augment: str) -> Line:
        return cls()

    def train_batch(self, indices: Any, *, seed: int, epoch: int) -> Batch:
        inputs = torch.from_numpy(indices).float()[:, None] / 40
        return Batch(inputs, 2 * inputs)

    def validation_batch(self, indices: Any) -> Batch:
        return self.train_batch(indices, seed=0, epoch=0)


class Regression(Model):
    best_by = "mean_target"

    def data(self) -> Dataset:
        return Line()

    def build(self) -> nn.Module:
        return nn.Linear(1, 1)

    def loss(self, batch: Batch) -> torch.Tensor:
        return nn.functional.mse_loss(self.module(batch.inputs), batch.targets)

    def metrics(self, outputs: Any, batch: Batch) -> Mapping[str, float]:
        assert outputs.shape == batch.targets.shape
        return {"mean_target": float(batch.targets.mean())}

    def on_epoch_end(self, epoch: int, metrics: Mapping[str, float]) -> bool:
        assert metrics["mean_target"] == MEAN
        return epoch == 2


@pytest.mark.parametrize("workers", [1, 2, 9])
def test_a_model_adds_metrics_and_ends_the_run(train: Any, workers: int) -> None:
    model = f"{__file__}:{Regression.__name__}"
    settings = {"run.model": model, "train.epochs": 5, "train.batch_size": 4}
    result = train(workers, settings)
    validations = [event for event in result.events if event["event"] == "validation"]
    # The mean over all seven samples, also where two workers have none.
    assert [event["mean_target"] for event in validations] == [MEAN, MEAN]
    assert result.summary["metrics"]["mean_target"] == MEAN
    assert (result.summary["epochs"], result.summary["status"]) == (2, "finished")


class Prunes(Regression):
    def build(self):
        module = nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Linear(8, 1))
        module.register_buffer("heat", torch.ones(()))
        return module

    def loss(self, batch):
        return super().loss(batch) * self.module.heat

    @torch.no_grad()
    def on_epoch_end(self, epoch, metrics):
        self.module.heat.mul_(0.5)
        self.module[0].weight[epoch] *= 0.1
        return epoch == 3


@pytest.mark.parametrize(
    ("workers", "more"),
    [
        (1, {}),
        (2, {}),
        (3, {"run.rule": "local-sgd:period=3"}),
        (2, {"train.logical_workers": 3}),
        (2, {"checkpoint.every_epochs": 0}),
        (2, {"checkpoint.every_steps": 1}),
    ],
)
def test_a_resume_keeps_what_the_callback_does(train, workers, more):
    settings = {"run.model": f"{__file__}:Prunes", "train.epochs": 5, "train.batch_size": 4} | more
    settings["optimizer.learning_rate"] = 1e-4
    straight = train(workers, settings, folder="straight")
    steps = straight.summary["steps"] // 3
    train(workers, settings | {"train.steps": steps})
    train(workers, settings | {"train.steps": 2 * steps + 1}, resume=True)
    assert train(workers, settings, resume=True).sha == straight.sha
    if "checkpoint.every_epochs" not in more:
        # A worker may die after the last checkpoint, and the run must still end there.
        assert train(workers, settings, resume=True).sha == straight.sha
