"""Models with Theano-MPI's contract: missing attributes are reported."""

from __future__ import annotations

from typing import Any

import pytest

from arignote.base.errors import UserError


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("pass", r"missing params, data, epoch, n_epochs, train_iter, val_iter, adjust_hyperp, cl"),
        (
            "params = data = epoch = n_epochs = 0\n"
            "    train_iter = val_iter = adjust_hyperp = cleanup = None",
            r"model \S+:Thing: its data object is missing the attribute n_batch_train",
        ),
    ],
    ids=["nothing", "data"],
)
def test_missing_attributes_are_named(train: Any, tmp_path: Any, body: str, message: str) -> None:
    code = f"class Thing:\n    def __init__(self, config): pass\n    {body}\n"
    (tmp_path / "thing.py").write_text(code)
    with pytest.raises(UserError, match=message):
        train(1, {"run.model": f"{tmp_path}/thing.py:Thing"})


COUNTER = '''
import numpy as np

class Data:
    n_batch_train, n_batch_val = 4, 3

class Counter:
    """Counts its batches in its only parameter."""
    def __init__(self, config):
        self.params, self.data, self.epoch, self.n_epochs = [np.zeros(2)], Data(), 0, 2
        self.modes = []
    def reset_iter(self, mode): self.modes.append(mode)
    def train_iter(self, count, recorder): self.params[0] += [1, count]
    def val_iter(self, count, recorder):
        recorder.val_error(count, float(self.params[0][0]), 0.0, 0.0)
        return "stop" if count == 1 else None
    def adjust_hyperp(self, epoch): pass
    def cleanup(self): pass
    def save(self, path):
        with open(path + "/mine.txt", "a") as file: file.write("saved")
'''


def test_counts_batches_and_resumes_in_the_middle(train: Any, tmp_path: Any) -> None:
    (tmp_path / "counter.py").write_text(COUNTER)
    settings = {"run.model": f"{tmp_path}/counter.py:Counter", "run.rule": "bsp:scheme=weights"}
    straight = train(2, settings, folder="straight")
    (begin,) = [event for event in straight.events if event["event"] == "begin"]
    assert begin["can_change_workers"] is False
    model = straight.trainer.task.model
    assert model.params[0].tolist() == [8, 2 * (0 + 1 + 2 + 3)]
    assert model.modes == ["train", "val", "train", "val"]
    mine = list((tmp_path / "straight/checkpoints").glob("step-*/mine.txt"))
    assert [path.read_text() for path in mine] == ["saved"] * 2
    train(2, settings, folder="stopped", stop_at=6)
    with pytest.raises(
        Exception, match=r"was saved by 2 workers in the middle of an epoch.*with -n 2"
    ):
        train(3, settings, folder="stopped", resume=True)
    assert train(2, settings, folder="stopped", resume=True).sha == straight.sha


OLD = '''
import numpy as np

class Data:
    n_batch_train, n_batch_val = 2, 1

class Rate:
    value = 8.0
    def get_value(self): return np.array(self.value)
    def set_value(self, value): self.value = float(value)

class Old:
    """As Theano-MPI's later models: several steps a batch, and a rate divided in certain epochs."""
    n_subb = 3
    def __init__(self, config):
        assert config["mname"] == "Old"
        self.params, self.data, self.epoch, self.n_epochs = [np.zeros(1)], Data(), 0, 3
        self.shared_lr, self.counts = Rate(), []
    def compile_iter_fns(self, sync_type): assert sync_type == "avg"
    def train_iter(self, count, recorder):
        self.counts.append(count)
        self.params[0] += self.shared_lr.value
    def val_iter(self, count, recorder): recorder.val_error(count, 0.0, 0.0, 0.0)
    def adjust_hyperp(self, epoch):
        if epoch == 1: self.shared_lr.value /= 2
    def cleanup(self): pass
'''


@pytest.mark.parametrize("rule", ["bsp", "local-sgd:period=3"])
def test_models_of_theano_mpi(train: Any, tmp_path: Any, rule: str) -> None:
    (tmp_path / "old.py").write_text(OLD)
    settings = {"run.model": f"{tmp_path}/old.py:Old", "run.rule": rule}
    straight = train(2, settings, folder="straight")
    model = straight.trainer.task.model
    assert model.counts == [0, 0, 0, 1, 1, 1] * 3
    assert model.params[0] == 6 * 8 + 12 * 4
    # In the epoch that began with a lower rate.
    train(2, settings, folder="stopped", stop_at=8)
    assert train(2, settings, folder="stopped", resume=True).sha == straight.sha


def test_workers_need_equally_many_batches(train: Any, tmp_path: Any) -> None:
    uneven = OLD.replace("Data(), 0, 3", "Data(), 0, 3; self.data.n_batch_train = config['rank']+1")
    (tmp_path / "old.py").write_text(uneven)
    with pytest.raises(
        UserError, match=r"different numbers of batches .* n_batch_train to the same"
    ):
        train(2, {"run.model": f"{tmp_path}/old.py:Old"})
