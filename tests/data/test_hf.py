"""`hf`: formats, splits and columns that Hugging Face's `datasets` reads, and what is refused."""

from __future__ import annotations

import io
import json
import tarfile

import datasets
import numpy as np
import pytest
from PIL import Image

from arignote.base.errors import DataError, UserError
from arignote.data.base import open_data


def encoded(place):
    file = io.BytesIO()
    Image.new("RGB", (6, 8), (place, 0, 0)).save(file, "PNG")
    return file.getvalue()


def red(data):
    """The red value of all training images."""
    out = np.empty((data.train_size, *data.sample_shape[1:], 3), np.uint8)
    data.load_images("train", np.arange(data.train_size), out)
    return out[:, 0, 0, 0].tolist()


def write_webdataset(folder):
    for split, places in (("train", range(9)), ("val", range(3))):
        with tarfile.open(folder / f"{split}-0.tar", "w") as tar:
            for place in places:
                label = str(place % 3).encode()
                for suffix, content in (("png", encoded(place)), ("cls", label)):
                    member = tarfile.TarInfo(f"{place}.{suffix}")
                    member.size = len(content)
                    tar.addfile(member, io.BytesIO(content))


def write_image_folder(folder):
    for split, count in (("train", 9), ("test", 3)):
        for place in range(count):
            path = folder / split / str(place // 3) / f"{place}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(encoded(place))


def table(count):
    rows = {"image": [{"bytes": encoded(place), "path": None} for place in range(count)]}
    return datasets.Dataset.from_dict({**rows, "label": [place % 3 for place in range(count)]})


def write_parquet(folder):
    for split, count in (("train", 9), ("validation", 3)):
        table(count).to_parquet(folder / f"{split}-0.parquet")


def write_saved(folder):
    datasets.DatasetDict({"train": table(9), "test": table(3)}).save_to_disk(folder)


@pytest.mark.parametrize(
    "write", [write_webdataset, write_image_folder, write_parquet, write_saved]
)
def test_images(tmp_path, write):
    write(tmp_path)
    data = open_data(f"hf:{tmp_path}", "none")
    assert (data.train_size, data.validation_size, data.sample_shape) == (9, 3, (3, 8, 6))
    assert data.classes == ("0", "1", "2")
    assert red(data) == list(range(9))
    labels = data.train_batch(np.arange(9), seed=0, epoch=0).targets.tolist()
    assert labels == [
        place // 3 if write == write_image_folder else place % 3 for place in range(9)
    ]
    assert open_data(f"hf:{tmp_path},size=4", "resized-crop").sample_shape == (3, 4, 4)


TEXTS = [("Bad, bad film. Don't see it", "neg"), ("ÄRGER bad", "neg"), ("a film film film", "pos")]
VOCABULARY = ("<padding>", "<unknown>", "film", "bad", "a", "don't", "it", "see", "ärger")


def write_csv(folder):
    for split, rows in (("train", TEXTS), ("test", [("a good film", "pos"), ("", "pos")])):
        texts, labels = zip(*rows, strict=True)
        rows = datasets.Dataset.from_dict({"text": texts, "label": labels})
        rows.to_csv(folder / f"{split}.csv")


def test_texts(tmp_path):
    write_csv(tmp_path)
    data = open_data(f"hf:{tmp_path},length=5", "none")
    assert (data.classes, data.vocabulary) == (("neg", "pos"), VOCABULARY)
    batch = data.train_batch(np.arange(3), seed=0, epoch=0)
    assert batch.inputs.tolist() == [[3, 3, 2, 5, 7], [8, 3, 0, 0, 0], [4, 2, 2, 2, 0]]
    assert batch.targets.tolist() == [0, 0, 1]
    batch = data.validation_batch(np.arange(data.validation_size - 2, data.validation_size))
    assert batch.inputs.tolist() == [[4, 1, 2, 0, 0], [0, 0, 0, 0, 0]]
    assert open_data(f"hf:{tmp_path},vocabulary=4", "none").vocabulary == VOCABULARY[:4]
    with pytest.raises(UserError, match="dataset hf contains no images to augment"):
        open_data(f"hf:{tmp_path}", "mirror")


@pytest.fixture
def rows(tmp_path):
    """One split with several columns of each kind."""
    path = tmp_path / "rows.jsonl"
    rows = (
        {"title": f"t{n}", "body": f"b{n} x", "stars": n % 2, "meta": {"year": 1}}
        for n in range(10)
    )
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return path


def test_parts_of_a_split_and_named_columns(rows):
    spec = f"hf:{rows},train=train[:80%],validation=train[80%:],text=body,label=stars"
    data = open_data(spec, "none")
    assert (data.train_size, data.validation_size) == (8, 2)
    assert data.vocabulary[2:4] == ("x", "b0")
    assert data.validation_batch(np.arange(2)).targets.tolist() == [0, 1]
    assert open_data(f"{spec.replace('stars', 'meta.year')},num_classes=2", "none").classes == (
        *("0", "1"),
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", r"unknown split 'validation': known: train \(to use part .*=train\[90%:"),
        ("validation=train", r"title, body could be the text column\. Choose one with text=COLUMN"),
        ("validation=train,text=boddy", r"unknown column 'boddy': did you mean 'body'\?"),
        ("validation=train,text=body", r"stars, meta.year could be the label column\. Choose"),
        (
            "validation=train,text=stars",
            r"column stars does not contain text \(its columns are title",
        ),
        ("validation=train[:0]", r"train\[:0\] is empty\. Choose a larger slice"),
        ("validation=train[", r"got validation=train\[, expected NAME, NAME\[:90%\]"),
        ("text=body,label=stars,validation=train,num_classes=1", r"row 1 .*: got label 1, b"),
    ],
)
def test_options_that_do_not_fit(rows, options, message):
    with pytest.raises(UserError, match=message) as caught:
        open_data(f"hf:{rows}{',' if options else ''}{options}", "none")
    assert "\n" not in str(caught.value)


def test_what_cannot_be_read(tmp_path):
    with pytest.raises(
        DataError, match=r"gone does not exist\. Pass an existing directory or file"
    ):
        open_data(f"hf:{tmp_path / 'gone'}", "none")
    (tmp_path / "train.parquet").write_bytes(b"no parquet")
    with pytest.raises(DataError, match=r"datasets library cannot read .* \(.*\)$"):
        open_data(f"hf:{tmp_path}", "none")


def test_a_file_in_the_current_folder(rows, monkeypatch):
    monkeypatch.chdir(rows.parent)
    data = open_data("hf:rows.jsonl,validation=train,text=body,label=stars", "none")
    assert data.train_size == 10


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        (["a", None, "b"], r"train row 1 \(line 2 of rows.jsonl\) has no label"),
        (
            ["a", "b", "c"],
            "validation row 1 .*: the label c is not one of the classes in the training",
        ),
    ],
)
def test_labels_that_are_no_class(tmp_path, labels, message):
    rows = [{"text": "x", "label": label} for label in labels]
    (tmp_path / "rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    with pytest.raises(DataError, match=message):
        open_data(f"hf:{tmp_path}/rows.jsonl,train=train[:2],validation=train[1:]", "none")
