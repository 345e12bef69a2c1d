"""The optimizer muon is torch's Muon for hidden matrices, and AdamW for the rest."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from arignote import Model, TorchData
from arignote.base.errors import UserError
from arignote.config.settings import Optimizer
from arignote.models.muon import output_weights
from arignote.models.optimizers import build_optimizer

SETTINGS = Optimizer(name="muon", learning_rate=0.1, weight_decay=0.01, betas=[0.8, 0.9])


def test_it_equals_the_two_optimizers_of_torch() -> None:
    ours = nn.Sequential(nn.Embedding(7, 4), nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))
    theirs = copy.deepcopy(ours)
    hidden, common = theirs[1].weight, {"lr": 0.1, "weight_decay": 0.01}
    rest = [parameter for parameter in theirs.parameters() if parameter is not hidden]
    optimizers = [
        build_optimizer(ours, ours.parameters(), SETTINGS, ["3.weight"]),
        torch.optim.Muon([hidden], adjust_lr_fn="match_rms_adamw", **common),
        torch.optim.AdamW(rest, betas=(0.8, 0.9), **common),
    ]
    for _ in range(3):
        for module in (ours, theirs):
            module.zero_grad()
            module(torch.arange(7)).square().sum().backward()
        for optimizer in optimizers:
            optimizer.step()
    assert all(map(torch.equal, ours.parameters(), theirs.parameters(), strict=False))


def test_a_model_without_a_hidden_matrix_is_refused() -> None:
    module = nn.Linear(4, 3)
    with pytest.raises(UserError, match=r"no such trainable layers\. Use adamw"):
        build_optimizer(module, module.parameters(), SETTINGS, ["weight"]).step()


@pytest.mark.parametrize("rule", ["bsp", "sparseloco:period=2"])
def test_a_stopped_run_resumes_to_the_same_bits(train, rule) -> None:
    settings = {"optimizer.name": "muon", "train.steps": 6, "run.rule": rule}
    whole = train(2, settings, folder="whole")
    train(2, {**settings, "train.steps": 3})
    assert train(2, settings, resume=True).sha == whole.sha


class Branches(nn.Module):
    """All layers have one width, and the heads are registered first."""

    def __init__(self):
        super().__init__()
        self.head, self.other = (
            nn.Linear(4, 4),
            nn.utils.parametrizations.weight_norm(nn.Linear(4, 4)),
        )
        self.table, self.inner, self.norm = nn.Embedding(4, 4), nn.Linear(4, 4), nn.LayerNorm(4)
        self.recurrent = nn.GRU(4, 4)

    def features(self):
        x = self.recurrent(self.table(torch.arange(4)[None]))[0]
        return self.norm(x + self.inner(x))


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (lambda m: m.head(m.features()).softmax(-1).sum(), ["head.weight"]),
        (lambda m: (m.features() @ m.table.weight.T).sum(), ["table.weight"]),
        (lambda m: m.head(m.features()).sum() + m.inner.weight.square().sum(), ["head.weight"]),
        (lambda m: m.head(x := m.features()).sum() + x.abs().sum(), ["head.weight"]),
        (
            lambda m: (m.head(m.features()) @ m.other(m.features()).mT).sum(),
            ["head.weight", *(f"other.parametrizations.weight.original{i}" for i in (0, 1))],
        ),
    ],
    ids=["one head", "tied head", "penalty", "penalty on activations", "two towers"],
)
def test_the_graph_shows_the_output_layers(loss, expected):
    module = Branches()
    assert output_weights(module, loss(module)) == expected


class Regression(Model):
    def data(self):
        inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(0))
        return TorchData(*[list(zip(inputs, inputs[:, :4].sin(), strict=True))] * 2)

    def build(self):
        self.calls = 0
        return nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 4))

    def optimizer(self, params):
        self.increment = 1
        return super().optimizer(params)

    def loss(self, batch):
        self.calls += self.increment * self.module.training
        return nn.functional.mse_loss(self.module(batch.inputs), batch.targets)


class FrozenHead(Regression):
    def build(self):
        module = super().build()
        module[3].requires_grad_(False)
        return module


@pytest.mark.parametrize("name", ["Regression", "FrozenHead"])
def test_a_regression_has_an_output_layer_and_finding_it_leaves_no_trace(train, name):
    settings = {"run.model": f"{__file__}:{name}", "optimizer.name": "muon", "train.steps": 1}
    task = train(1, settings).trainer.task
    module, state = task.model.module, task.replica.optimizer.state
    by_muon = [n for n, p in module.named_parameters() if "momentum_buffer" in state.get(p, {})]
    assert by_muon == ["0.weight", "2.weight"]
    assert (task.model.calls, int(module[1].num_batches_tracked)) == (1, 1)
