"""A model's modes, attributes, unfrozen layers and best checkpoint survive a restart."""

import itertools
import json
import random
from collections import Counter, defaultdict, deque

import numpy as np
import pytest
import torch
from torch import nn

from arignote import Model, TorchData
from arignote.base.errors import UserError
from arignote.trainer import modes
from arignote.trainer.best import is_higher_better

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


class Plain(Model):
    def data(self):
        return TorchData(*[list(zip(X, Y, strict=True))] * 2, classes=range(3))

    def build(self):
        return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))


def settings(name, **more):
    model = {"run.model": f"{__file__}:{name}", "train.epochs": 4, "train.batch_size": 4}
    return model | {"optimizer.name": "adamw", "optimizer.learning_rate": 0.05} | more


def warnings(result):
    found = [event["message"] for event in result.events if event["event"] == "warning"]
    return [text for text in found if "chance" not in text]


def block():
    return nn.Sequential(nn.Linear(2, 2), nn.Dropout())


@pytest.mark.parametrize(
    ("parts", "is_eval", "expected"),
    [
        (lambda: [block().requires_grad_(False).eval(), block()], False, ["0", "0.0", "0.1"]),
        (lambda: [block().requires_grad_(False), block()], True, ["0", "0.0", "0.1"]),
        (lambda: [block().requires_grad_(False), block()], False, []),
        (lambda: [block().eval(), block()], False, []),
        (lambda: [block(), block()], True, []),
        (lambda: [block(), nn.BatchNorm1d(2).eval(), nn.Dropout().eval()], False, ["1", "2"]),
    ],
)
def test_which_layers_stay_in_eval_mode(parts, is_eval, expected):
    module = nn.Sequential(*parts())
    modes.begin_training(module.eval() if is_eval else module)
    assert modes.in_eval_mode(module) == expected


class Stateful(Plain):
    def build(self):
        module = super().build()
        self.ema = torch.optim.swa_utils.AveragedModel(module)
        self.alias, self.constant = module[0], torch.ones(1000)
        self.weights = torch.ones(3)
        self.criterion = nn.CrossEntropyLoss(self.weights)
        self.draws = {"numpy": np.random.default_rng(0), "torch": torch.Generator()}
        self.python, self.recent, self.lists = random.Random(0), deque(maxlen=2), defaultdict(list)
        module[2].scale = 1.0
        return module

    def optimizer(self, params):
        self.own = super().optimizer(params)
        self.own.register_step_post_hook(lambda *_: self.ema.update_parameters(self.module))
        return self.own

    def loss(self, batch):
        outputs = self.module(batch.inputs) * self.module[2].scale
        if self.module.training:
            noise = self.draws["numpy"].random() + self.python.random()
            noise += torch.rand((), generator=self.draws["torch"])
            self.recent.append(np.float32(noise))
            outputs = outputs + 0.1 * self.ema.eval()(batch.inputs).detach() * sum(self.recent)
        return self.criterion(outputs, batch.targets) * getattr(self, "new", np.ones(1))[0]

    def on_epoch_end(self, epoch, metrics):
        self.lists["loss"].append(metrics["loss"])
        self.weights[0] += len(self.lists["loss"])
        self.new, self.counts = np.full(1, 1 / epoch), Counter({(1, "a"): epoch})
        self.module[2].scale *= 0.9
        if epoch == 1:
            self.module.train()[1].eval()


class Patience:
    def __init__(self):
        self.waited, self.report = 0, print


class Habits(Plain):
    def build(self):
        self.patience, self.criterion = Patience(), nn.CrossEntropyLoss()
        module = super().build()
        module[2].scale = 0.5
        return module

    def loss(self, batch):
        loss = self.criterion(self.module(batch.inputs), batch.targets)
        self.module.eval()
        return loss * (1 + self.patience.waited + self.module[2].scale)

    def on_epoch_end(self, epoch, metrics):
        self.patience.waited += 1
        if epoch == 1:
            self.criterion, self.module[2].scale = nn.CrossEntropyLoss(label_smoothing=0.3), 2
        if epoch == 3:
            self.module[:2].requires_grad_(False).eval()


def test_batch_norm_moves_in_every_step_until_the_callback_freezes_it(train):
    module = train(1, settings("Habits")).trainer.task.model.module
    assert module[1].num_batches_tracked == 3 * 6


class Unfreezes(Plain):
    def build(self):
        module = super().build()
        module[:2].requires_grad_(False)
        return module

    def on_epoch_end(self, epoch, metrics):
        self.module[0].requires_grad_(epoch in (1, 3))
        self.module[1].requires_grad_(epoch > 1)


@pytest.mark.parametrize(
    ("name", "workers", "more"),
    [
        ("Stateful", 1, {}),
        ("Habits", 1, {}),
        ("Stateful", 2, {"run.rule": "local-sgd:period=2"}),
        ("UnfreezesDeep", 1, {"optimizer.name": "muon"}),
        ("Unfreezes", 2, {}),
        ("Unfreezes", 2, {"run.exchange": "asa:onebit"}),
        ("Unfreezes", 2, {"train.logical_workers": 3}),
        ("Unfreezes", 3, {"run.rule": "diloco:period=3"}),
        ("Unfreezes", 2, {"run.rule": "bsp/streaming-diloco:period=4"}),
        ("Unfreezes", 2, {"run.rule": "sgp"}),
    ],
)
def test_a_resume_changes_no_bit(train, name, workers, more):
    run = settings(name, **more)
    whole = train(workers, run, folder="whole")
    steps = whole.summary["steps"]
    train(workers, run | {"train.steps": steps // 2 - 1})
    train(workers, run | {"train.steps": 3 * steps // 4}, resume=True)
    resumed = train(workers, run, resume=True)
    assert (resumed.sha, warnings(resumed)) == (whole.sha, [])
    if name == "Stateful":
        saved = resumed.trainer.task.state_dict()["attributes"]["values"]
        assert not saved.keys() & {"alias", "constant", "own"}
        assert resumed.trainer.task.model.counts == Counter({(1, "a"): 4})
        assert modes.in_eval_mode(resumed.trainer.task.model.module) == ["1"]


class UnfreezesDeep(Unfreezes):
    def build(self):
        return super().build().append(nn.Linear(3, 3))


def test_unfrozen_layers_give_logical_workers_the_same_bits(train):
    run = settings("Unfreezes", **{"train.logical_workers": 3})
    assert train(1, run, folder="one").sha == train(3, run).sha


@pytest.mark.parametrize("rule", ["easgd:period=2", "gosgd"])
def test_asynchronous_rules_follow_unfrozen_layers(train, rule):
    module = train(2, settings("Unfreezes", **{"run.rule": rule})).trainer.task.model.module
    assert not torch.equal(module[1].weight, torch.ones(6))


class Counts:
    __slots__ = ("seen",)


class Unsavable(Plain):
    def build(self):
        self.counts, self.numbers = Counts(), itertools.count()
        self.function = torch.nn.functional.cross_entropy
        self.unchanged = {}
        self.unchanged["itself"] = self.unchanged
        return super().build()

    def loss(self, batch):
        self.counts.seen = next(self.numbers)
        self.function = torch.nn.functional.nll_loss
        self.late = getattr(self, "late", None) or nn.Linear(1, 1)
        return super().loss(batch)


def test_what_cannot_be_saved_is_named_once_at_the_first_checkpoint(train):
    result = train(2, settings("Unsavable"))
    names = [text.split()[0] for text in warnings(result)]
    assert names == [f"Unsavable.{name}" for name in ("counts", "numbers", "function", "late")]
    assert "it contains a Linear that was not created in build()" in warnings(result)[3]
    kinds = [event["event"] for event in result.events]
    assert "checkpoint" not in kinds[: kinds.index("warning")]


def test_logical_workers_share_attributes(train):
    result = train(1, settings("Unsavable", **{"train.logical_workers": 2}))
    assert "modifies self.counts, which is shared by all logical workers" in warnings(result)[0]


class AddsGroup(Plain):
    def optimizer(self, params):
        self.own = torch.optim.SGD(self.module[3].parameters(), 0.1)
        return self.own

    def on_epoch_end(self, epoch, metrics):
        self.own.add_param_group({"params": self.module[0].parameters()})


class Impatient(Plain):
    def on_epoch_end(self, epoch, metrics):
        return metrics["loss"] < 0.01


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("AddsGroup", "added a parameter group, which would be missing after a resume"),
        ("Impatient", "read the metric 'loss' after epoch 1, but no validation has run"),
    ],
)
def test_callbacks_that_are_refused(train, name, message):
    with pytest.raises(UserError, match=message):
        train(1, settings(name, **{"train.validate_every_epochs": 2}))


@pytest.mark.parametrize(
    ("higher", "names"),
    [
        (True, "accuracy val_acc top5_accuracy macro-F1 roc_auc mIoU rougeL recall@10 ndcg10"),
        (False, "error error_top5 mae dice_loss val/ppl"),
        (None, "score trace neg_f1 neg_mse -auc 1-accuracy one_minus_f1 acc_drop"),
    ],
)
def test_the_direction_of_names(higher, names):
    assert {name: is_higher_better(name) for name in names.split()} == dict.fromkeys(
        names.split(), higher
    )


class Scored(Plain):
    best_by = "score"

    def metrics(self, outputs, batch):
        self.scores = getattr(self, "scores", [2.0, float("nan"), 1.0, 4.0, 3.0])
        return {"score": self.scores.pop(0)}


class Highest(Scored):
    higher_is_better = True


class Misspelled(Scored):
    best_by = "f1"


class Swaps(Highest):
    def on_epoch_end(self, epoch, metrics):
        self.module[0].weight.data.mul_(1 if epoch < 4 else 0)
        return epoch == 4


@pytest.mark.parametrize(
    ("name", "every", "epoch", "warning"),
    [
        ("Scored", 1, 3, "assuming that a lower 'score' is better"),
        ("Highest", 1, 4, None),
        ("Highest", 3, 5, None),
        ("Swaps", 3, 3, None),
        ("Misspelled", 1, 5, "best_by = 'f1' is not a metric of this model"),
    ],
)
def test_the_best_checkpoint(train, tmp_path, name, every, epoch, warning):
    result = train(2, settings(name, **{"train.epochs": 5, "checkpoint.every_epochs": every}))
    best = json.loads((tmp_path / "run/checkpoints/best.json").read_text())
    assert best["name"] == f"step-{3 * epoch:08d}"
    assert [warning in text for text in warnings(result)] == [True] * bool(warning)


def test_a_resume_marks_the_best_checkpoint_that_a_death_left_unmarked(train, tmp_path):
    train(1, settings("Highest"))
    (tmp_path / "run/checkpoints/best.json").unlink()
    train(1, settings("Highest", **{"train.epochs": 5}), resume=True)
    assert json.loads((tmp_path / "run/checkpoints/best.json").read_text())["value"] == 4


class Classifier(nn.Module):
    """It has the interface of Hugging Face's models."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(5, 3)

    def forward(self, input_ids, attention_mask, labels=None):
        logits = (self.table(input_ids) * attention_mask[..., None]).sum(1)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


class Dicts(Model):
    def data(self):
        rows = [
            {"text": "a b", "input_ids": [i % 3, 4], "attention_mask": [1, i % 2], "label": i % 3}
            for i in range(23)
        ]
        return TorchData(rows, rows)

    def build(self):
        return Classifier()


class Unpacks(Dicts):
    def loss(self, batch):
        assert batch["labels"] is batch.targets
        return self.module(**batch)["loss"]


class Causal(nn.Embedding):
    def forward(self, input_ids, labels):
        logits = super().forward(input_ids)
        loss = nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())
        return {"loss": loss, "logits": logits}


class Padded(Model):
    def data(self):
        ids = torch.randint(5, (12, 8), generator=torch.Generator().manual_seed(0))
        labels = ids.masked_fill(torch.arange(8) > torch.arange(12)[:, None] % 7 + 1, -100)
        rows = [{"input_ids": x, "labels": y} for x, y in zip(ids, labels, strict=True)]
        return TorchData(rows, rows)

    def build(self):
        return Causal(5, 5)


def test_the_default_loss_of_padded_tokens_is_that_of_one_process(train):
    run = settings("Padded", **{"train.precision": "fp64", "schedule.scaling": "none"})
    one = train(1, run | {"train.batch_size": 3}, folder="one")
    three = train(3, run | {"train.batch_size": 1, "train.validation_batch_size": 1})
    assert three.summary["metrics"] == pytest.approx(one.summary["metrics"], rel=1e-9)


def test_batches_may_be_dicts(train):
    run = {"optimizer.learning_rate": 0.5, "optimizer.fused": False}
    one, other = (train(2, settings(name, **run), folder=name) for name in ("Dicts", "Unpacks"))
    assert one.sha == other.sha
    assert one.summary["metrics"]["accuracy"] == 1


class Resets(Plain):
    def on_epoch_end(self, epoch, metrics):
        self.module[0].weight.data.fill_(5)


class Clips(Plain):
    def on_epoch_end(self, epoch, metrics):
        self.module[0].weight.data.clamp_(-0.3, 0.3)


def test_clipping_in_the_callback_is_a_part_of_the_step(train, monkeypatch):
    run = settings("Clips", **{"run.rule": "diloco:period=2"})
    followed = train(2, run, folder="followed")
    monkeypatch.setattr(followed.trainer.rule.__class__, "_follows_script", False)
    assert train(2, run).sha == followed.sha


def test_a_rule_starts_anew_from_weights_that_the_callback_replaces(train):
    run = {"run.rule": "diloco:period=2", "optimizer.learning_rate": 1e-9, "train.steps": 5}
    module = train(2, settings("Resets", **run)).trainer.task.model.module
    torch.testing.assert_close(module[0].weight, torch.full((6, 4), 5.0))
