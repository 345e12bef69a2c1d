"""n workers with batch b give the result of one with batch n*b; resumed runs give the same bits."""

from __future__ import annotations

from typing import Any

import pytest
import torch

SMALL = {
    "run.model": "digits-cnn",
    # 203 is no multiple of any batch size here; the last global batch has 11 samples.
    "run.data": "synthetic:1x8x8,10,train=203,validation=37",
    "train.augment": "crop+mirror",
    "train.epochs": 2,
}


@pytest.mark.parametrize(
    ("workers", "batch", "precision", "bound"), [(2, 24, "fp32", 1e-5), (3, 16, "fp64", 1e-12)]
)
def test_n_workers_equal_one(
    train: Any, relative_difference: Any, workers: int, batch: int, precision: str, bound: float
) -> None:
    settings = SMALL | {"train.precision": precision}
    one = train(1, settings | {"train.batch_size": 48}, folder="one")
    many = train(workers, settings | {"train.batch_size": batch}, folder="many")
    assert one.summary["steps"] == many.summary["steps"] == 10
    a, b = (run.trainer.task.replica.named_tensors() for run in (one, many))
    assert relative_difference(a, b) < bound
    assert one.summary["samples"] == many.summary["samples"] == 406


def test_last_batch_of_fewer_samples_than_workers(train: Any, relative_difference: Any) -> None:
    # 49 = 48 + 1: in the last step, three of four workers have no sample.
    settings = SMALL | {
        "run.data": "synthetic:1x8x8,10,train=49,validation=3",
        "train.precision": "fp64",
    }
    one = train(1, settings | {"train.batch_size": 48}, folder="one")
    four = train(4, settings | {"train.batch_size": 12}, folder="four")
    a, b = (run.trainer.task.replica.named_tensors() for run in (one, four))
    assert relative_difference(a, b) < 1e-12
    assert one.summary["metrics"]["loss"] == pytest.approx(four.summary["metrics"]["loss"])


def test_averaging_gradients_or_weights_gives_the_same_result(
    train: Any, relative_difference: Any
) -> None:
    # Theano-MPI's conditions: equal starts, SGD with momentum, equal batches.
    settings = SMALL | {
        "run.data": "synthetic:1x8x8,10,train=192,validation=8",
        "train.precision": "fp64",
        "train.batch_size": 16,
    }
    runs = [
        train(3, settings | {"run.rule": f"bsp:scheme={scheme}"}, folder=scheme)
        for scheme in ("gradient", "weights")
    ]
    a, b = (run.trainer.task.replica.named_tensors() for run in runs)
    assert relative_difference(a, b) < 1e-11


@pytest.mark.parametrize("workers", [2, 4])
def test_one_copy_of_the_weights_gives_the_bits_of_many(
    train: Any, tmp_path: Any, workers: int
) -> None:
    (tmp_path / "tied.py").write_text(
        "from torch import nn, optim\n"
        "from arignote import Model\n"
        "class Net(Model):\n"
        "    defaults = {'run.data': 'synthetic:1x8x8,10,train=203,validation=37',\n"
        "                'train.epochs': 2, 'train.batch_size': 12}\n"
        "    def build(self):\n"
        "        first, second = nn.Linear(64, 64), nn.Linear(64, 64)\n"
        "        second.weight = first.weight\n"
        "        first.bias.requires_grad_(False)\n"
        "        return nn.Sequential(nn.Flatten(), first, nn.ReLU(), second, nn.BatchNorm1d(64),\n"
        "                             nn.Linear(64, 10))\n"
        "    def optimizer(self, params):\n"
        "        tied, *others = params\n"
        "        groups = [{'params': [tied], 'weight_decay': 0.01}, {'params': others}]\n"
        "        return optim.SGD(groups, lr=0.05, momentum=0.9, nesterov=True)\n"
        "    def loss(self, batch):\n"
        "        for weights in self.module.parameters():\n"
        "            weights.data = weights.data.clamp(-0.1, 0.1)\n"
        "        return super().loss(batch)\n"
    )
    settings = {"run.model": f"{tmp_path}/tied.py:Net"}
    one = train(workers, settings, folder="one")
    many = train(workers, settings | {"run.rule": "bsp:sharded=off"}, folder="many")
    assert one.sha == many.sha


def test_the_seed_determines_the_weights(train: Any) -> None:
    runs = [train(2, SMALL, folder=name) for name in ("a", "b")]
    other = train(2, SMALL | {"run.seed": 1}, folder="c")
    assert runs[0].sha == runs[1].sha != other.sha


@pytest.mark.parametrize(
    ("workers", "rule", "exchange"),
    [
        (1, "bsp", "allreduce"),
        (3, "bsp:scheme=weights", "asa"),
        (2, "bsp:sharded=on", "shm"),
        (2, "bsp:overlap=on", "asa:int8"),
        (3, "bsp", "asa:onebit"),
        (2, "bsp:delay=1", "asa:onebit"),
    ],
)
def test_a_resumed_run_ends_with_the_same_bits(
    train: Any, workers: int, rule: str, exchange: str
) -> None:
    settings = SMALL | {
        "run.rule": rule,
        "run.exchange": exchange,
        "train.batch_size": 48 // workers,
    }
    straight = train(workers, settings, folder="straight")
    assert straight.summary["status"] == "finished"
    # In the middle of the first epoch, and of the second.
    for stop_at in (3, 7):
        stopped = train(workers, settings, resume=stop_at == 7, stop_at=stop_at)
        assert stopped.summary["status"] == "stopped"
        assert stopped.summary["steps"] == stop_at
    resumed = train(workers, settings, resume=True)
    assert resumed.sha == straight.sha
    for what in ("status", "samples", "metrics", "wire_bytes"):
        assert resumed.summary[what] == straight.summary[what]
    losses = [
        [e["loss"] for e in run.events if e["event"] == "epoch"] for run in (resumed, straight)
    ]
    assert losses[0] == losses[1]


def test_resume_with_another_number_of_workers(train: Any) -> None:
    settings = SMALL | {"train.batch_size": 16, "run.exchange": "allreduce"}
    train(3, settings, folder="run", stop_at=2)
    resumed = train(2, settings, folder="run", resume=True)
    # 203 - 2 * 48 = 107 samples of the first epoch are left, and each is used once.
    assert resumed.summary["steps"] == 2 + 4 + 7
    (event,) = [e for e in resumed.events if e["event"] == "resume"]
    assert "2 workers instead of 3" in event["changes"]
    assert (
        "global batch 32 instead of 48, with the learning rate scaled to match" in event["changes"]
    )
    # Two epochs of 203 samples, counted once each, and the loss of the first epoch over all.
    assert resumed.summary["samples"] == 406
    elements = resumed.summary["parameters"]
    assert resumed.summary["wire_bytes"] == elements * 4 * (2 * 3 * 4 // 3 + 11 * 2)
    settings |= {"schedule.scaling": "none"}
    again = train(1, settings | {"train.epochs": 3}, folder="run", resume=True)
    assert again.summary["samples"] == 3 * 203
    changes = [e for e in again.events if e["event"] == "resume"][-1]["changes"]
    assert "global batch 16 instead of 32" in changes


def test_resuming_a_finished_run_changes_nothing(train: Any) -> None:
    first = train(2, SMALL, folder="run")
    again = train(2, SMALL, folder="run", resume=True)
    for run in (first, again):
        # The MPI library, and loading times since the start of the workers.
        del run.summary["library"], run.summary["loading"]
    assert again.summary == first.summary
    fewer = train(1, SMALL, folder="run", resume=True)
    for key in ("samples", "steps", "wire_bytes", "metrics", "weights_sha256", "status"):
        assert fewer.summary[key] == first.summary[key]


def test_a_resumed_run_makes_up_for_a_missing_last_validation(train: Any) -> None:
    settings = SMALL | {"train.steps": 4, "checkpoint.every_steps": 4}
    first = train(2, settings, folder="run")
    assert (
        train(2, settings, folder="run", resume=True).summary["metrics"] == first.summary["metrics"]
    )


def test_batch_norm_synchronized_equals_one_worker(
    train: Any, relative_difference: Any, tmp_path: Any
) -> None:
    (tmp_path / "bn.py").write_text(
        "from torch import nn\n"
        "from arignote import Model\n"
        "class Net(Model):\n"
        "    defaults = {'run.data': 'synthetic:3x6x6,4,train=49,validation=16',\n"
        "                'train.epochs': 3, 'optimizer.learning_rate': 0.05,\n"
        "                'train.precision': 'fp64', 'train.batch_norm': 'synchronized'}\n"
        "    def build(self):\n"
        "        return nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(),\n"
        "                             nn.Flatten(), nn.Linear(128, 4), nn.BatchNorm1d(4))\n"
    )
    settings = {"run.model": f"{tmp_path}/bn.py:Net"}
    one = train(1, settings | {"train.batch_size": 24}, folder="one")
    # The last global batch has one sample, so two of three workers have none.
    for rule in ("bsp", "bsp:overlap=on"):
        three = train(3, settings | {"train.batch_size": 8, "run.rule": rule}, folder=rule)
        a, b = (run.trainer.task.replica.named_tensors() for run in (one, three))
        assert relative_difference(a, b) < 1e-10


def test_batch_norm_local_differs_but_saves_the_mean(train: Any, tmp_path: Any) -> None:
    (tmp_path / "bn_local.py").write_text(
        "import torch\n"
        "from torch import nn\n"
        "from arignote import Model\n"
        "class Center(nn.Module):\n"
        "    def __init__(self):\n"
        "        super().__init__()\n"
        "        self.register_buffer('mean', torch.zeros(()))\n"
        "    def forward(self, x):\n"
        "        if self.training:\n"
        "            self.mean = 0.9 * self.mean + 0.1 * x.mean().detach()\n"
        "        return x - self.mean\n"
        "class Net(Model):\n"
        "    defaults = {'run.data': 'synthetic:3x6x6,4,train=48,validation=16',\n"
        "                'train.epochs': 2}\n"
        "    def build(self):\n"
        "        return nn.Sequential(Center(), nn.BatchNorm2d(3), Center(), nn.Flatten(),\n"
        "                             nn.Linear(108, 4))\n"
    )
    settings = {"run.model": f"{tmp_path}/bn_local.py:Net", "train.batch_size": 8}
    straight = train(3, settings, folder="straight")
    train(3, settings, folder="stopped", stop_at=1)
    resumed = train(3, settings, folder="stopped", resume=True)
    # Each worker gets its own local statistics back.
    assert resumed.sha == straight.sha


@pytest.mark.parametrize(
    ("before", "after", "workers"),
    [("asa:onebit", "asa:int8", 3), ("asa", "asa:onebit", 2)],
)
def test_resume_with_another_codec(train: Any, before: str, after: str, workers: int) -> None:
    settings = SMALL | {"run.rule": "bsp:sharded=off", "train.batch_size": 16}
    train(2, settings | {"run.exchange": before}, folder="run", stop_at=3)
    resumed = train(workers, settings | {"run.exchange": after}, folder="run", resume=True)
    assert resumed.summary["status"] == "finished"
    (event,) = [e for e in resumed.events if e["event"] == "resume"]
    dropped = [change for change in event["changes"] if "error feedback of" in change]
    assert len(dropped) == (before != "asa")


def test_a_resumed_run_says_that_the_number_of_threads_has_changed(train: Any) -> None:
    settings = SMALL | {"train.batch_size": 16}
    train(2, settings, folder="run", stop_at=2)
    torch.set_num_threads(2)
    try:
        # The second resume has the same number of threads as the first.
        for stop_at in (4, None):
            resumed = train(2, settings, folder="run", resume=True, stop_at=stop_at)
    finally:
        torch.set_num_threads(1)
    changes = [event["changes"] for event in resumed.events if event["event"] == "resume"]
    assert changes == [["threads per worker: 2 instead of 1"], []]


def warnings(result: Any) -> list[str]:
    return [event["message"] for event in result.events if event["event"] == "warning"]


@pytest.mark.parametrize(("workers", "batch", "full"), [(2, 1000, 719)])
def test_a_batch_larger_than_the_data_set_trains_as_the_full_batch(
    train: Any, workers: int, batch: int, full: int
) -> None:
    settings = {"train.epochs": 3, "recorder.every_seconds": 1e-9}
    large = train(workers, settings | {"train.batch_size": batch}, folder="large")
    whole = train(workers, settings | {"train.batch_size": full}, folder="whole")
    rates = [e["learning_rate"] for e in large.events if e["event"] == "step"]
    assert rates == [e["learning_rate"] for e in whole.events if e["event"] == "step"]
    assert large.sha == whole.sha
    assert warnings(whole) == []
    (warning,) = warnings(large)
    assert warning.startswith(f"a batch size of {batch} ")
    assert (
        "exceeds the 1437 training samples. Every step will use the whole training set" in warning
    )
    assert f"the same as with --batch-size {full}" in warning


@pytest.mark.parametrize(
    ("rule", "apart"),
    [("gosgd:p=0.001", "1,000"), ("bsp/diloco:period=24", "24"), ("easgd:period=23", "")],
)
def test_a_run_shorter_than_its_period_gives_a_warning(train: Any, rule: str, apart: str) -> None:
    settings = {"run.rule": rule, "train.epochs": 1, "train.batch_size": 32}
    found = warnings(train(2, settings))
    expected = f"{rule}: the workers synchronize once every {apart} steps, but the run has only 23 "
    assert [text.startswith(expected) for text in found] == ([True] if apart else [])


def test_images_per_second_include_the_time_before_a_resume(train: Any) -> None:
    # Stopped in the last step of the epoch, so only the validation is left.
    settings = {"train.epochs": 1, "train.batch_size": 64}
    stopped = train(1, settings, stop_at=23)
    assert not [event for event in stopped.events if event["event"] == "epoch"]
    resumed = train(1, settings, resume=True)
    (epoch,) = [event for event in resumed.events if event["event"] == "epoch"]
    assert epoch["images_per_second"] == pytest.approx(1437 / sum(epoch["seconds"].values()))
    assert epoch["seconds"] == resumed.summary["seconds"]
