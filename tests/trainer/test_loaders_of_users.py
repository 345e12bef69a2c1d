"""What a user's DataLoader means for a run: its last batch, its sampler, and the evaluation."""

import re

import pytest

from arignote.base import failure
from arignote.base.errors import UserError
from arignote.trainer.torch_task import TorchTask

NET = """
import torch
from torch import nn
from torch.utils.data import *
from arignote import Model, TorchData

def points(count):
    labels = torch.arange(count) % 2
    return TensorDataset(labels[:, None] + torch.linspace(0, 0.2, 2 * count).view(-1, 2), labels)

class Net(Model):
    defaults = {{"train.epochs": 2, "train.batch_size": 4}}

    def data(self):
        self._given = {train}
        return TorchData(self._given, points(6), classes=range(2))

    def build(self):
        return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))
"""


@pytest.fixture
def model(tmp_path):
    """Write a model whose training set is this expression, and return its settings."""

    def write(train, more=""):
        file = tmp_path / f"net{len(list(tmp_path.glob('net*')))}.py"
        file.write_text(NET.format(train=train) + more)
        return {"run.model": f"{file}:Net"}

    return write


def counts(result):
    return result.summary["steps"], result.summary["samples"]


@pytest.mark.parametrize(
    ("loader", "expected"),
    [
        ("DataLoader(points(26), 4, drop_last=True)", (6, 48)),
        ("DataLoader(points(26), batch_sampler=BatchSampler(range(26), 4, True))", (6, 48)),
        ("DataLoader(points(28), 4)", (8, 56)),
        ("DataLoader(points(6), 4, drop_last=True)", (2, 12)),
    ],
)
def test_drop_last_is_followed_unless_no_step_would_remain(train, model, loader, expected):
    result = train(2, model(loader))
    assert counts(result) == expected
    assert ("drop_last skips 2 in each epoch" in str(result.events)) == (expected[0] == 6)


@pytest.mark.parametrize("more", [{}, {"train.logical_workers": 2}])
def test_a_run_that_drops_resumes_exactly(train, model, more):
    settings = model("DataLoader(points(26), 4, drop_last=True)") | more
    train(2, settings, folder="parts", stop_at=2)
    assert train(2, settings, folder="parts", resume=True).sha == train(2, settings).sha


@pytest.mark.parametrize(("batch_size", "expected"), [(3, (2 + 1 + 4, 46)), (6, (2 + 0 + 2, 40))])
def test_a_resumed_run_with_another_batch_has_only_full_steps(train, model, batch_size, expected):
    settings = model("DataLoader(points(26), 4, drop_last=True)")
    train(2, settings, stop_at=2)
    assert counts(train(2, settings | {"train.batch_size": batch_size}, resume=True)) == expected


def begin_as_an_old_release(train, settings):
    layout = TorchTask.layout
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            TorchTask,
            "layout",
            lambda task: {k: v for k, v in layout(task).items() if k != "follows_drop_last"},
        )
        train(2, settings, folder="old", stop_at=1)


def test_an_old_run_whose_sampler_shards_hears_once_of_its_longer_epochs(train, model):
    shards = "\nSHARDS = __import__('itertools').cycle([range(0, 24, 2), range(1, 24, 2)])\n"
    settings = model("DataLoader(points(24), sampler=next(SHARDS))", shards)
    begin_as_an_old_release(train, settings)
    train(2, settings, folder="old", resume=True, stop_at=2)
    events = str(train(2, settings, folder="old", resume=True).events)
    assert events.count("each epoch covers the full training set") == 1


def test_a_run_that_began_without_dropping_keeps_its_last_batch(train, model):
    settings = model("DataLoader(points(28), 4, drop_last=True)")
    begin_as_an_old_release(train, settings)
    train(2, settings, folder="old", resume=True, stop_at=2)
    resumed = train(2, settings, folder="old", resume=True)
    assert resumed.sha == train(2, model("points(28)")).sha


@pytest.mark.parametrize(
    ("workers", "size", "more", "which"),
    [
        (1, 25, {}, "the last batch of the epoch"),
        (2, 26, {}, "the last batch of the epoch"),
        (2, 26, {"train.shares": "2,1"}, "the last batch of the epoch"),
        (1, 27, {"train.logical_workers": 2}, "the last batch of the epoch"),
        (2, 26, {"train.batch_size": 1}, "each batch"),
    ],
)
def test_a_single_sample_in_batch_norm_names_a_size_that_works(
    train, model, workers, size, more, which
):
    settings = model(f"points({size})") | more
    with pytest.raises(UserError, match=f"^{which} gives a worker only one sample") as caught:
        train(workers, settings, folder="failed")
    advised = int(re.search(r"--batch-size (\d+) instead\.$", str(caught.value))[1])
    assert train(workers, settings | {"train.batch_size": advised}).summary["samples"] == 2 * size


def test_too_few_samples_for_any_batch_size(train, model):
    with pytest.raises(UserError, match="use fewer workers"):
        train(1, model("points(3)") | {"train.logical_workers": 2})


def test_another_error_of_a_single_sample_gets_the_likely_cause(train, model, monkeypatch):
    monkeypatch.setattr(failure, "likely_cause", "")
    loss = "\n    def loss(self, batch):\n        return self.module(batch.inputs[[0, 1]]).sum()\n"
    with pytest.raises(IndexError):
        train(1, model("points(25)", loss))
    assert failure.likely_cause.startswith("the last batch of the epoch gives a worker only one")


@pytest.mark.parametrize("later", [8, 16])
def test_a_sampler_that_grows_gets_a_warning(train, model, later):
    grows = (
        f"\n    def on_epoch_end(self, *_):\n        self._given.sampler.indices = range({later})\n"
    )
    result = train(1, model("DataLoader(points(16), sampler=SubsetRandomSampler(range(8)))", grows))
    assert "the sampler of the train set selects 8 of 16" in str(result.events)
    assert ("now selects different samples" in str(result.events)) == (later == 16)


@pytest.mark.slow
def test_evaluate_accepts_any_training_loader_and_tells_of_the_labels(cli):
    file = cli.folder / "net.py"
    file.write_text(NET.format(train="points(16)"))
    cli("train", "net.py:Net", "--out", "run")
    before = cli("evaluate", "run").out
    weighted = "DataLoader(named(16, 'ab'), sampler=WeightedRandomSampler(range(16), 16))"
    named = "\ndef named(n, names):\n    (one := points(n)).classes = [*names]\n    return one\n"
    file.write_text(NET.format(train=weighted).replace("points(6)", "named(6, 'ba')") + named)
    after = cli("evaluate", "run")
    assert after.out == before and after.err.count("labels unchanged") == 1
    assert "WeightedRandomSampler" in cli("train", "net.py:Net", code=2).err


@pytest.mark.slow
def test_a_sampler_that_shards_by_rank_changes_nothing_also_in_loaders(cli):
    by_rank = "DataLoader(points(24), sampler=range(__import__('arignote').rank(), 24, 2))"
    digests = []
    for name, given in (("sharded", by_rank), ("whole", "points(24)")):
        (cli.folder / f"{name}.py").write_text(NET.format(train=given))
        ended = cli("train", f"{name}.py:Net", "-n", "2", "--loaders", "1", "--out", name)
        digests.append(re.search(r"weights_sha256 \w+", ended.out + ended.err)[0])
    assert digests[0] == digests[1]
