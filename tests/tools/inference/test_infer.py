"""evaluate, classify and generate."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from arignote.base.errors import CheckpointError, DataError, UserError
from arignote.data.base import open_data
from arignote.data.card import DataCard
from arignote.data.words import NAMES
from arignote.models.language import LSTM
from arignote.recorder.events import read_events
from arignote.tools.inference.infer import classify, evaluate, generate, read_sample
from arignote.tools.inference.load import load_trained


def test_evaluate_gives_the_metrics_of_each_validation(trained: Any) -> None:
    result = evaluate(trained.folder, "last")
    assert result["metrics"] == pytest.approx(trained.summary["metrics"], rel=1e-6)
    assert set(result["metrics"]) == {"loss", "accuracy", "error", "error_top5"}
    assert (result["samples"], result["step"]) == (360, trained.summary["steps"])
    assert (result["data"], result["loss_per_token"]) == ("digits", False)
    first = next(e for e in read_events(Path(trained.folder)) if e["event"] == "validation")
    metrics = evaluate(trained.folder, f"step-{first['step']:08d}")["metrics"]
    assert metrics == pytest.approx({key: first[key] for key in metrics})


def test_evaluate_the_best_checkpoint(trained: Any) -> None:
    best = json.loads(Path(trained.folder, "checkpoints/best.json").read_text())
    result = evaluate(trained.folder, "best")
    assert result["checkpoint"] == best["name"]
    assert result["metrics"]["error"] == pytest.approx(best["value"])


def test_evaluate_normalizes_other_data_like_the_training_data(trained: Any) -> None:
    spec = "synthetic:1x8x8,10,train=100,validation=50"
    other = open_data(spec, "none")
    assert other.mean != trained.data.mean
    other.mean, other.deviation = trained.data.mean, trained.data.deviation
    inputs, targets = other.validation_batch(np.arange(50))
    outputs = load_trained(trained.folder, "last").outputs(inputs)
    loss = torch.nn.functional.cross_entropy(outputs, targets)
    result = evaluate(trained.folder, "last", spec)
    assert result["metrics"]["loss"] == pytest.approx(float(loss), rel=1e-6)
    assert (result["data"], result["samples"]) == (spec, 50)


def test_evaluate_refuses_data_of_other_shape_classes_or_words(trained: Any, make_run: Any) -> None:
    with pytest.raises(
        UserError, match=r"has samples of shape \(1, 9, 9\), .* of shape \(1, 8, 8\)"
    ):
        evaluate(trained.folder, "last", "synthetic:1x9x9,10,train=20,validation=5")
    with pytest.raises(UserError, match=r"has 9 classes \('0', .*\.\.\.\), .* trained on 10 "):
        evaluate(trained.folder, "last", "synthetic:1x8x8,9,train=20,validation=5")
    model = load_trained(trained.folder, "last")
    card = replace(model.card, vocabulary=("a", "b"))
    run = make_run("digits-cnn", model.checkpoint.weights, card)
    with pytest.raises(UserError, match=r"digits has 0 words \(\), but .* on 2 words \('a', 'b'\)"):
        evaluate(run, "last")


def test_evaluate_refuses_weights_of_another_model(make_run: Any, trained: Any) -> None:
    model = load_trained(trained.folder, "last")
    run = make_run("digits-mlp", model.checkpoint.weights, model.card)
    with pytest.raises(
        CheckpointError, match=r"belongs to a different model \(digits-mlp\): 0\.bias"
    ):
        evaluate(run, "last")


def probabilities(result: dict[str, Any]) -> list[dict[str, float]]:
    """Class -> probability for each file."""
    return [
        {best["class"]: best["probability"] for best in file["best"]} for file in result["files"]
    ]


def test_classify_pictures_of_the_validation_set(trained: Any, tmp_path: Path) -> None:
    chosen = np.arange(0, 360, 18)
    batch = trained.data.validation_batch(chosen)
    expected = load_trained(trained.folder, "last").outputs(batch.inputs).softmax(1)
    files = [trained.picture(index, tmp_path / f"{index}.png") for index in chosen]
    result = classify(trained.folder, "last", files, 5)
    assert [file["file"] for file in result["files"]] == files
    found = probabilities(result)
    for got, row in zip(found, expected, strict=True):
        values, classes = row.topk(5)
        assert list(got) == [str(index) for index in classes.tolist()]
        assert list(got.values()) == pytest.approx(values.tolist(), rel=1e-4)
    right = sum(next(iter(got)) == str(int(t)) for got, t in zip(found, batch.targets, strict=True))
    assert right >= 16


def test_classify_a_picture_of_another_size(
    make_run: Any, flat: str, flat_weights: Any, pictures: DataCard, tmp_path: Path
) -> None:
    """It is resized to cover 6 x 4, cropped to the center and normalized by channel."""
    run = make_run(flat, flat_weights, pictures)
    # 40 wide, 12 high: the model sees the middle 8 x 12 at half the size, and a little around it,
    # since the filter is as wide as two pixels of the result.
    picture = np.zeros((12, 40, 3), np.uint8)
    picture[:, 14:26] = (11, 22, 34)
    path = tmp_path / "wide.tiff"
    Image.fromarray(picture).save(path)
    scores = flat_weights["1.weight"].sum(1) + flat_weights["1.bias"]
    expected = dict(zip(pictures.classes, scores.double().softmax(0).tolist(), strict=True))
    (found,) = probabilities(classify(run, "last", [str(path)], 9))
    assert found == pytest.approx(expected, rel=1e-5)


def test_classify_pictures_in_gray_and_color_and_arrays(
    make_run: Any, flat: str, flat_weights: Any, pictures: DataCard, tmp_path: Path
) -> None:
    run = make_run(flat, flat_weights, pictures)
    pixels = np.random.default_rng(0).integers(0, 256, (6, 4), np.uint8)
    color = np.repeat(pixels[..., None], 3, axis=2)
    Image.fromarray(pixels).save(tmp_path / "gray.png")
    Image.fromarray(color).save(tmp_path / "color.png")
    np.save(tmp_path / "good.npy", color.transpose(2, 0, 1))
    np.save(tmp_path / "bad.npy", color)
    files = [str(tmp_path / name) for name in ("gray.png", "color.png", "good.npy")]
    gray, color_, array = probabilities(classify(run, "last", files, 5))
    assert gray == color_ == pytest.approx(array, rel=1e-4)
    with pytest.raises(DataError, match=r"uint8 array of shape \(6, 4, 3\), but .* \(3, 6, 4\)"):
        classify(run, "last", [str(tmp_path / "bad.npy")], 5)
    np.save(tmp_path / "bad.npy", color.transpose(2, 0, 1) / 255)
    with pytest.raises(DataError, match=r"largest value .* pixel values from 0 to 255\. Multiply"):
        classify(run, "last", [str(tmp_path / "bad.npy")], 5)


def test_classify_texts_of_the_validation_set(make_run: Any, tmp_path: Path) -> None:
    texts = ["FINE! And isn't it a long long film? Longer than ten words", "dull", ""]
    films = tmp_path / "films"
    films.mkdir()
    (films / "train.csv").write_text("text,label\nA fine film a fine evening,1\na dull film,0\n")
    (films / "test.csv").write_text(
        "text,label\n" + "".join(f'"{text}",{number % 2}\n' for number, text in enumerate(texts))
    )
    for number, text in enumerate(texts):
        (tmp_path / f"{number}.txt").write_text(text)
    spec = f"hf:{films},length=10"
    data = open_data(spec, "none")
    model = LSTM()
    model.dataset = data
    run = make_run("lstm", model.build().state_dict(), DataCard.of(data), {"run.data": spec})
    expected = load_trained(run, "last").outputs(data.validation_batch(np.arange(3)).inputs)
    files = [str(tmp_path / f"{number}.txt") for number in range(3)]
    found = probabilities(classify(run, "last", files, 5))
    for got, row in zip(found, expected.softmax(1), strict=True):
        assert [got[name] for name in data.classes] == pytest.approx(row.tolist())


@pytest.mark.parametrize(
    ("file", "changes", "message"),
    [
        ("notes.txt", {}, r"notes\.txt is not an image that Pillow can read"),
        ("gone.png", {}, r"cannot read .*gone\.png \(No such file"),
        ("notes.txt", {"sample_shape": (16,)}, r"samples of shape \(16,\) and images have"),
        ("notes.txt", {"sample_shape": (2, 6, 4)}, r"samples of shape \(2, 6, 4\)"),
        ("notes.txt", {"mean": (), "deviation": ()}, "did not define its pixel statistics"),
        ("notes.txt", {"vocabulary": ("a",), "classes": ("a",)}, "Pass --prompt TEXT instead"),
        (
            "notes.txt",
            {"vocabulary": ("a", "b")},
            "was not trained on a text dataset loaded with hf:DIR",
        ),
        (
            "notes.txt",
            {"vocabulary": NAMES},
            "was not trained on a text dataset loaded with hf:DIR",
        ),
    ],
)
def test_files_that_a_model_cannot_use(
    pictures: DataCard, tmp_path: Path, file: str, changes: dict[str, Any], message: str
) -> None:
    (tmp_path / "notes.txt").write_text("none")
    with pytest.raises((DataError, UserError), match=message):
        read_sample(str(tmp_path / file), replace(pictures, **changes))


def test_classify_with_a_model_that_returns_no_scores(
    make_run: Any, tmp_path: Path, pictures: DataCard
) -> None:
    (tmp_path / "map.py").write_text(
        "from torch import nn\nfrom arignote import Model\n\n\nclass Map(Model):\n"
        "    def build(self):\n        return nn.Conv2d(3, 3, 1)\n"
    )
    weights = torch.nn.Conv2d(3, 3, 1).state_dict()
    run = make_run(f"{tmp_path / 'map.py'}:Map", weights, pictures)
    Image.new("RGB", (4, 6)).save(tmp_path / "black.png")
    with pytest.raises(UserError, match=r"returned \(1, 3, 6, 4\) for one file, .* \(1, 3\)"):
        classify(run, "last", [str(tmp_path / "black.png")], 5)


NEXT = """
from torch import nn
from arignote.models.language import LanguageModel


class Next(LanguageModel):
    def build(self):
        return nn.Embedding(len(self.dataset.vocabulary), len(self.dataset.vocabulary))
"""


@pytest.fixture
def next_letter(make_run: Any, tmp_path: Path) -> str:
    """A run of a model that has learned the order of the vocabulary: a, b, c, é, a, ..."""
    (tmp_path / "next.py").write_text(NEXT)
    letters = ("a", "b", "c", "é")
    card = DataCard(letters, (4,), "int64", letters, (), ())
    run: str = make_run(
        f"{tmp_path / 'next.py'}:Next", {"weight": 5 * torch.eye(4).roll(1, 1)}, card
    )
    return run


def test_generate(next_letter: str) -> None:
    def text(prompt: str, length: int, temperature: float, seed: int = 0) -> Any:
        return generate(next_letter, "last", prompt, length, temperature, seed)["text"]

    assert text("é", 6, 0.0) == "abcéab"
    assert text("ab", 3, 0.01) == "céa"
    warm = text("é", 40, 3.0)
    assert len(warm) == 40
    assert text("é", 40, 3.0) == warm != text("é", 40, 3.0, seed=1)
    with pytest.raises(UserError, match="--prompt: 'x' does not appear in the text that the model"):
        text("axb", 1, 1.0)
    with pytest.raises(UserError, match="--prompt must contain at least one character"):
        text("", 1, 1.0)


def test_generate_with_a_classifier(trained: Any) -> None:
    with pytest.raises(UserError, match="is digits-cnn, which cannot generate text"):
        generate(trained.folder, "last", "a", 1, 1.0, 0)
