"""A run says what it has read, keeps its meaning, and says so if it has learned nothing."""

from __future__ import annotations

import pytest
from archives import png, write

from arignote.base.errors import CheckpointError


def warnings_of(result):
    return [event["message"] for event in result.events if event["event"] == "warning"]


def test_the_line_about_the_data_is_recorded(train):
    result = train(2, {"train.epochs": 1})
    (event,) = [event for event in result.events if event["event"] == "data"]
    assert (event["train_size"], event["validation_size"], event["classes"]) == (1437, 360, 10)
    assert event["message"].startswith("data: 1,437 images for training (scikit-learn's digits)")
    assert not warnings_of(result)


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"optimizer.learning_rate": 1e-9, "train.epochs": 1}, "The run had only 23 steps"),
        ({"optimizer.learning_rate": 1e-9}, "try a learning rate (--lr) other than 1e-09"),
        (
            {"optimizer.learning_rate": 30, "run.rule": "local-sgd"},
            "try a shorter synchronization period",
        ),
    ],
)
def test_a_run_that_has_learned_nothing_says_so(train, settings, cause):
    (warning,) = warnings_of(train(2, {"train.epochs": 3, "train.batch_size": 32, **settings}))
    assert "is no better than chance" in warning and cause in warning


def test_a_resumed_run_refuses_classes_with_other_numbers(train, tmp_path):
    data = tmp_path / "photos"
    write(data, {f"{s}/{name}/1.png": png(9) for s in ("train", "val") for name in "bc"})
    settings = {"run.data": f"imagefolder:{data}", "loading.loaders": 0}
    train(1, {**settings, "train.epochs": 1})
    for split in ("train", "val"):
        (data / split / "c").rename(data / split / "a")
    with pytest.raises(
        CheckpointError, match=r"'b' is class 0 in checkpoint .*, but is now class 1"
    ):
        train(1, {**settings, "train.epochs": 2}, resume=True)


def test_a_resumed_run_refuses_an_encoding_that_renumbers_its_words(train, tmp_path):
    names = [f"{split}/{name}/1.txt" for split in ("train", "val") for name in "ab"]
    write(tmp_path / "texts", dict.fromkeys(names, "aé aè aç good good".encode()))
    settings = {"run.model": "lstm", "run.data": f"textfolder:{tmp_path}/texts,vocabulary=4"}
    settings |= {"loading.loaders": 0, "train.augment": "none"}
    train(1, {**settings, "train.epochs": 1})
    settings["run.data"] += ",encoding=cp1252"
    with pytest.raises(CheckpointError, match=r"'good' is token 2 in .* and its encoding"):
        train(1, {**settings, "train.epochs": 2}, resume=True)
