"""Drawn model files train, validate and choose their best checkpoint as a plain loop does."""

import itertools
import json
import os

import pytest
import torch
import torch.nn.functional as F
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from arignote.config.model_source import find_model
from arignote.data.sharding import epoch_order
from arignote.engine.state_files import load_state

EXAMPLES = int(os.environ.get("ARIGNOTE_MODEL_EXAMPLES", "25"))
TRAIN, VALIDATION, EPOCHS, RATE = 22, 13, 5, 0.3
_numbers = itertools.count()

FILE = '''
import copy
import torch
import torch.nn.functional as F
from torch import nn
from arignote import Model, TorchData

globals().update({choices!r})
generator = torch.Generator().manual_seed(data_seed)
X = torch.randn(35, 3, 4, generator=generator)
Y = X[..., :3].argmax(-1)
if padding is not None:
    Y = (Y + (padding == 0)).masked_fill(torch.arange(3) > torch.arange(35)[:, None] % 3, padding)


class Halves(nn.Module):
    """It depends on its mode as dropout does, but draws nothing."""

    def forward(self, x):
        return x * 0.5 if self.training else x


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(3).requires_grad_(False).eval()
        self.backbone = nn.Sequential(nn.Linear(4, 5), Halves(), nn.Tanh())
        self.head = nn.Sequential(Halves(), nn.Linear(5, 4))

    def forward(self, x):
        return self.head(self.backbone(self.norm(x)))


def f1(scores, targets):
    counts = targets != (-100 if padding is None else padding)
    said, true = scores.argmax(-1)[counts] == 1, targets[counts] == 1
    return float(2 * (said & true).sum() / (said.sum() + true.sum() + 1e-9))


class Drawn(Model):
    best_by = best_by
    lowest, waited = float("inf"), 0

    def data(self):
        items = [dict(x=x, labels=y) if dicts else (x, y) for x, y in zip(X, Y)]
        return TorchData(items[:22], items[22:], classes=range(4))

    def build(self):
        net = Net()
        net.backbone.requires_grad_(not frozen)
        if in_eval:
            net.get_submodule(in_eval.strip(".")).eval()
        self.teacher, self.history = copy.deepcopy(net).double().eval(), []
        self.teacher.requires_grad_(False)
        return net

    def loss(self, batch):
        x = batch.inputs["x"] if dicts else batch.inputs
        ignored = -100 if padding is None else padding
        scores = self.module(x)
        if second_call:
            self.module(-x)
        loss = F.cross_entropy(scores.transpose(1, 2), batch.targets, ignore_index=ignored)
        loss = self.weighted(loss, (batch.targets != ignored).sum())
        if own_state and self.module.training:
            loss = loss + 0.1 * (1 + self.waited) * F.mse_loss(scores, self.teacher(x))
        return loss

    def metrics(self, outputs, batch):
        order = torch.arange(len(outputs)) * outputs[:, 0, 0]
        return dict(f1=f1(outputs, batch.targets), in_order=float(order.sum()))

    @torch.no_grad()
    def on_epoch_end(self, epoch, metrics):
        if epoch == unfreeze_after:
            self.module.backbone.requires_grad_(True)
        if own_state and metrics:
            for mean, now in zip(self.teacher.parameters(), self.module.parameters()):
                mean.lerp_(now, 0.5)
            self.history.append(metrics["loss"])
            improved = metrics["loss"] < self.lowest - 0.08
            self.lowest = min(self.history)
            self.waited = 0 if improved else self.waited + 1
        return self.waited >= 3
'''

CHOICES = st.fixed_dictionaries(
    {
        "data_seed": st.integers(0, 99),
        "padding": st.sampled_from([None, -100, -1, 0]),
        "dicts": st.booleans(),
        "frozen": st.booleans(),
        "in_eval": st.sampled_from(["", "backbone", ".", "head.0"]),
        "unfreeze_after": st.sampled_from([None, 1, 2]),
        "second_call": st.booleans(),
        "own_state": st.booleans(),
        "best_by": st.sampled_from(["f1", "accuracy", "error", "loss"]),
    }
)


def plain_loop(model, choices, batch_size, validate_every, save_every, stop_at):
    """Return the final weights, the metrics by step, and the steps that are saved."""
    torch.manual_seed(0)
    net = model.module = model.build().double()
    model.weighted = lambda loss, count: loss
    data, ignored = model.data(), -100 if choices["padding"] is None else choices["padding"]
    optimizer = torch.optim.SGD(net.parameters(), RATE, momentum=0.5)
    step, metrics, validations, saved = 0, {}, {}, {stop_at}

    def doubled(batch):
        inputs = {"x": batch.inputs["x"].double()} if choices["dicts"] else batch.inputs.double()
        return batch._replace(inputs=inputs)

    for epoch in range(1, EPOCHS + 1):
        net.train()
        net.norm.eval()
        if choices["in_eval"] in ("backbone", ".") and not net.backbone[0].weight.requires_grad:
            net.backbone.eval()
        if choices["in_eval"] == "head.0":
            net.head[0].eval()
        order = epoch_order(TRAIN, seed=0, epoch=epoch - 1)
        for start in range(0, TRAIN, batch_size):
            batch = data.train_batch(order[start : start + batch_size], seed=0, epoch=epoch - 1)
            optimizer.zero_grad()
            model.loss(doubled(batch)).backward()
            optimizer.step()
            step += 1
        net.eval()
        if epoch % validate_every == 0 or epoch == EPOCHS:
            whole = doubled(data.validation_batch(torch.arange(VALIDATION).numpy()))
            with torch.no_grad():
                scores = net(whole.inputs["x"] if choices["dicts"] else whole.inputs)
            counts = whole.targets != ignored
            error = float((scores.argmax(-1) != whole.targets)[counts].sum()) / int(counts.sum())
            loss = float(F.cross_entropy(scores[counts], whole.targets[counts]))
            metrics = {"loss": loss, "error": error, "accuracy": 1 - error}
            metrics = validations[step] = metrics | model.metrics(scores, whole)
        if save_every and epoch % save_every == 0:
            saved.add(step)
        if model.on_epoch_end(epoch, metrics):
            break
    return net.state_dict(), validations, saved | {step}


@seed(0)
@settings(
    max_examples=EXAMPLES,
    database=None,
    suppress_health_check=list(HealthCheck),
    phases=["generate"],
)
@given(
    choices=CHOICES,
    workers=st.sampled_from([2, 3, 1]),
    validate_every=st.sampled_from([1, 2]),
    save_every=st.sampled_from([1, 2, 3, 0]),
    stop=st.sampled_from([0.3, 0.5, 0.1, 0.4, 0.6]),
)
def test_a_drawn_model_equals_a_plain_loop(
    train, tmp_path, choices, workers, validate_every, save_every, stop
):
    name = f"drawn_{next(_numbers)}"
    (tmp_path / f"{name}.py").write_text(FILE.format(choices=choices))
    epoch_steps = -(-TRAIN // (3 * workers))
    stop_at = round(stop * EPOCHS * epoch_steps)
    run = {
        "run.model": f"{tmp_path / name}.py:Drawn",
        "run.seed": 0,
        "train.epochs": EPOCHS,
        "train.batch_size": 3,
        "train.validation_batch_size": 4,
        "train.validate_every_epochs": validate_every,
        "train.precision": "fp64",
        "checkpoint.every_epochs": save_every,
        "optimizer.learning_rate": RATE,
        "optimizer.momentum": 0.5,
        "schedule.scaling": "none",
    }
    assert train(workers, run, folder=name, stop_at=stop_at).summary["steps"] == stop_at
    result = train(workers, run, folder=name, resume=True)

    model = find_model(run["run.model"]).load()()
    weights, validations, saved = plain_loop(
        model, choices, 3 * workers, validate_every, save_every, stop_at
    )
    checkpoints = tmp_path / name / "checkpoints"
    last = load_state(max(checkpoints.glob("step-*")) / "weights.safetensors")
    torch.testing.assert_close(last, dict(weights), rtol=1e-9, atol=1e-10)
    reported = {event["step"]: event for event in result.events if event["event"] == "validation"}
    assert list(reported) == list(validations)
    for step, metrics in validations.items():
        assert {key: reported[step][key] for key in metrics} == pytest.approx(metrics, abs=1e-7)
    sign = -1 if choices["best_by"] in ("f1", "accuracy") else 1
    candidates = sorted(saved & validations.keys())
    best = min(candidates, key=lambda step: sign * validations[step][choices["best_by"]])
    assert json.loads((checkpoints / "best.json").read_text())["name"] == f"step-{best:08d}"
    assert (checkpoints / f"step-{best:08d}").is_dir()
