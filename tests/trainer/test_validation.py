"""What a validation reports is true of the whole validation set."""

from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn

from arignote import Batch, Model, TorchData
from arignote.base.errors import UserError
from arignote.trainer import own_metrics
from arignote.trainer.scores import Scores

# Sorted by class, so most batches have only one.
Y = (torch.arange(46) >= 20).long()
X = torch.randn(46, 4, generator=torch.Generator().manual_seed(0)) + Y[:, None] - 0.5


class Sorted(Model):
    def data(self):
        pairs = list(zip(X, Y, strict=True))
        return TorchData(pairs[::2], pairs[1::2], classes=["no", "yes"])

    def build(self):
        return nn.Linear(4, 2)

    def metrics(self, outputs, batch):
        self.calls = getattr(self, "calls", 0) + 1
        inputs, targets = batch
        f1, auc = f1_score(targets, outputs.argmax(1)), roc_auc_score(targets, outputs[:, 1])
        return {"f1": f1, "auc": auc, "last": inputs[-1, 0]}


def run(train, name, workers=2, **more):
    settings = {"run.model": f"{__file__}:{name}", "train.epochs": 2, "train.batch_size": 4}
    result = train(workers, settings | {"train.validation_batch_size": 4} | more)
    warnings = [event["message"] for event in result.events if event["event"] == "warning"]
    result.warnings = [text for text in warnings if "chance" not in text]
    result.model, result.metrics = result.trainer.task.model, result.summary["metrics"]
    return result


def true_metrics(result):
    with torch.no_grad():
        outputs = result.model.module(X[1::2])
    f1, auc = f1_score(Y[1::2], outputs.argmax(1)), roc_auc_score(Y[1::2], outputs[:, 1])
    return pytest.approx({"f1": f1, "auc": auc})


@pytest.mark.parametrize(
    ("workers", "more"), [(1, {}), (3, {}), (2, {"train.logical_workers": 3}), (4, {})]
)
def test_metrics_sees_the_whole_set_once(train, workers, more):
    result = run(train, "Sorted", workers, **more)
    assert {name: result.metrics[name] for name in ("f1", "auc")} == true_metrics(result)
    assert (result.metrics["last"], result.model.calls, result.warnings) == (X[-1, 0], 2, [])


class Leaves(Sorted):
    def loss(self, batch):
        self.mean_target = batch.targets.float().mean()
        return super().loss(batch)

    def metrics(self, outputs, batch):
        return {"share": self.mean_target.item()}


class InLayer(Sorted):
    def loss(self, batch):
        vars(self.module).setdefault("seen", {})["share"] = batch.targets.float().mean()
        return super().loss(batch)

    def metrics(self, outputs, batch):
        return self.module.seen


class InObject(Sorted):
    def build(self):
        self.last = SimpleNamespace(share=torch.zeros(()))
        return super().build()

    def loss(self, batch):
        self.last.share.copy_(batch.targets.float().mean())
        return super().loss(batch)

    def metrics(self, outputs, batch):
        return {"share": self.last.share}


class TwoRows(Sorted):
    def loss(self, batch):
        return self.module(torch.cat([batch.inputs, -batch.inputs])).square().mean()

    def metrics(self, outputs, batch):
        return {"share": batch.targets.float().mean() + 0 * outputs[: len(batch.targets)].sum()}


class Small(Sorted):
    def metrics(self, outputs, batch):
        return {"share": (batch.targets * torch.ones(4)[: len(outputs)]).mean()}


@pytest.mark.parametrize(
    ("name", "most_bytes", "why"),
    [
        ("Leaves", 1 << 20, "it raised AttributeError"),
        ("InLayer", 1 << 20, "it raised AttributeError"),
        ("InObject", 1 << 20, "it raised AttributeError"),
        ("TwoRows", 1 << 20, "it raised TypeError"),
        ("Small", 1 << 20, "it raised RuntimeError"),
        ("Small", 100, "the outputs and targets take up more than"),
    ],
)
def test_a_method_for_one_batch_keeps_the_mean_of_batches(
    train, monkeypatch, name, most_bytes, why
):
    monkeypatch.setattr(own_metrics, "MOST_BYTES", most_bytes)
    result = run(train, name)
    assert result.metrics["share"] == pytest.approx(13 / 23)
    (warning,) = (text for text in result.warnings if "cannot be saved" not in text)
    assert f"{name}.metrics cannot be computed on the whole validation set ({why}" in warning


class Unused(Sorted):
    def loss(self, batch):
        self.last = super().loss(batch)
        return self.last

    def metrics(self, outputs, batch):
        return {"rows": len(batch.inputs), "f1": f1_score(batch.targets, outputs.argmax(1))}


def test_large_inputs_and_unused_leftovers_do_not_matter(train, monkeypatch):
    # The outputs and targets of a sample take 24 bytes in float64, and its inputs 32.
    monkeypatch.setattr(own_metrics, "MOST_BYTES", 23 * 24)
    result = run(train, "Unused", **{"train.precision": "fp64"})
    assert (result.metrics["rows"], result.warnings) == (23, [])


def test_similarities_of_a_batch_are_not_concatenated():
    pieces = [own_metrics.Piece.of([torch.eye(4), torch.ones(4, 3)], Y[:4], 8)] * 2
    _, (similarities, scores) = own_metrics.concatenated(pieces, 3, torch.device("cpu"))
    assert (similarities, scores.shape) == (None, (8, 3))


class Fresh(Sorted):
    def metrics(self, outputs, batch):
        import torchmetrics as tm

        auc = tm.AUROC("binary")
        auc.update(outputs[:, 1].sigmoid(), batch.targets)
        return {"accuracy": tm.Accuracy("multiclass", num_classes=2), "auc": auc}


class Kept(Sorted):
    def build(self):
        import torchmetrics as tm

        self.auc, self.accuracy = tm.AUROC("binary"), tm.Accuracy("multiclass", num_classes=2)
        return super().build()

    def metrics(self, outputs, batch):
        self.auc(outputs[:, 1].sigmoid(), batch.targets)
        return {"accuracy": self.accuracy, "auc": self.auc}


@pytest.mark.filterwarnings("ignore:No (positive|negative) samples")
@pytest.mark.parametrize(("name", "most_bytes"), [("Fresh", 0), ("Kept", 0), ("Kept", 1 << 20)])
def test_torchmetrics_accumulate_over_batches_and_workers(train, monkeypatch, name, most_bytes):
    pytest.importorskip("torchmetrics")
    monkeypatch.setattr(own_metrics, "MOST_BYTES", most_bytes)
    result = run(train, name, 3)
    assert result.metrics["auc"] == pytest.approx(true_metrics(result).expected["auc"])
    assert result.metrics["accuracy"] == pytest.approx(1 - result.metrics["error"])
    assert result.warnings == []


class Mixed(Fresh):
    def metrics(self, outputs, batch):
        return super().metrics(outputs, batch) | {"f1": f1_score(batch[1], outputs.argmax(1))}


def test_numbers_beside_torchmetrics_are_of_the_whole_set(train):
    pytest.importorskip("torchmetrics")
    result = run(train, "Mixed")
    assert {name: result.metrics[name] for name in ("f1", "auc")} == true_metrics(result)


class SkipsZeros(Sorted):
    metrics = Model.metrics

    def loss(self, batch):
        scores = self.module(batch.inputs)
        return (
            F.cross_entropy(scores, batch.targets, ignore_index=0).nan_to_num() + 0 * scores.sum()
        )


def test_a_padded_loss_is_the_mean_over_the_targets_that_count(train, caplog):
    result = run(train, "SkipsZeros")
    with torch.no_grad():
        loss = F.cross_entropy(result.model.module(X[1::2]), Y[1::2], ignore_index=0)
    assert result.metrics["loss"] == pytest.approx(float(loss))
    assert "self.weighted(loss, (batch.targets != 0).sum())" in caplog.text


class Vector(Sorted):
    def metrics(self, outputs, batch):
        return {"each": outputs.mean(0)}


def test_a_metric_is_one_number(train):
    with pytest.raises(UserError, match=r"Vector.metrics: 'each' must be .* got shape \(2,\)"):
        run(train, "Vector", 1)


@pytest.mark.parametrize(
    ("calls", "scored"),
    [
        (lambda m, x: [m(x), m(-x)], True),
        (lambda m, x: [m(-x), m(x.clone())], True),
        (lambda m, x: [m(2 * x)], True),
        (lambda m, x: [m(x)] + [m(-x) for _ in range(20)], True),
        (lambda m, x: [m(2 * x), m(-x)], False),
    ],
)
def test_the_call_with_the_inputs_is_scored(calls, scored):
    module, targets = nn.Identity(), torch.tensor([[0, 1, -100], [3, 0, 255]])
    scores = Scores(module, mixes=False)
    inputs = torch.eye(4)[torch.tensor([[0, 1, 2], [3, 3, 3]])]
    with scores.following(Batch(inputs, targets), is_own_loss=True) as batch:
        calls(module, batch.inputs)
    counted = scores.counted(targets)
    assert (counted is not None) == scored
    if scored:
        assert (int(scores.hits(*counted, 1)), int(counted[1].sum())) == (3, 4)
        assert scores.counted(targets.float()) is None


class TwoViews(Sorted):
    metrics = Model.metrics

    def loss(self, batch):
        return sum(F.cross_entropy(self.module(batch.inputs * f), batch.targets) for f in (2, -1))


def test_no_accuracy_is_guessed(train):
    result = run(train, "TwoViews")
    assert "accuracy" not in result.metrics
    assert ["never directly on batch.inputs" in text for text in result.warnings] == [True]
