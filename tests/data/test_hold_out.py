"""`validation=0.1` holds out part of each class, and a split's directory is not a class."""

from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from archives import png, write

from arignote.base.errors import DataError
from arignote.data.base import open_data
from arignote.data.reading import describe
from arignote.data.sources import open_source

SORTED = [(f"w{n}", "a" if n < 100 else "b" if n < 150 else "c") for n in range(160)]


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def opened(rows, options=""):
    Path("t.csv").write_text("text,label\n" + "".join(f"{text},{y}\n" for text, y in rows))
    return open_data(f"hf:t.csv,validation=0.1{options}", "none")


def training_rows(data):
    inputs, targets = data.train_batch(np.arange(data.train_size), seed=0, epoch=0)
    pairs = zip(inputs[:, 0].tolist(), targets.tolist(), strict=True)
    return {(data.vocabulary[word], data.classes[label]) for word, label in pairs}


def validation(data):
    inputs, targets = data.validation_batch(np.arange(data.validation_size))
    words = [data.vocabulary[word] for word in inputs[:, 0].tolist()]
    return words, Counter(data.classes[label] for label in targets.tolist())


def test_a_sorted_table_validates_on_each_class(caplog):
    data = opened([*SORTED, ("alone", "d")])
    words, counts = validation(data)
    assert counts == {"a": 10, "b": 5, "c": 1} and set(words) == {"<unknown>"}
    assert data.train_size == 145 and training_rows(data) < {*SORTED, ("alone", "d")}
    assert describe(data)["message"].endswith("a, b, c, d") and not caplog.records
    assert describe(data)["sources"] == ["t.csv", "10% of each class"]


def test_the_split_never_changes_between_releases():
    held = set(SORTED) - training_rows(opened(SORTED))
    assert sorted(text for text, label in held if label != "a") == [
        "w100",
        "w115",
        "w130",
        "w136",
        "w142",
        "w153",
    ]


def test_sorting_or_removing_rows_keeps_the_others_in_their_split():
    before = training_rows(opened(SORTED))
    assert training_rows(opened(SORTED[::-1])) == before
    assert len(training_rows(opened(SORTED[1:])) - before) <= 1


def test_a_frequent_text_gets_its_share():
    words, _ = validation(opened([(text, y) for y in "ab" for text in ["x", "y"] * 500]))
    assert 90 <= words.count("x") <= 110 and len(words) == 200


def test_spellings_of_a_label_are_one_class():
    rows = [(f"w{n}", label) for n, label in enumerate(["pos", "Pos", "POS", "neg", "neg"] * 2)]
    assert validation(opened(rows))[1] == {"pos": 1, "neg": 1}


def test_only_the_selected_rows_are_divided():
    data = opened(SORTED, ",train=train[90:150]")
    assert validation(data)[1] == {"a": 1, "b": 5} and training_rows(data) < set(SORTED[90:150])


def test_a_stored_run_keeps_the_last_rows():
    rows = [(f"w{n}", "ab"[n % 2]) for n in range(40)]
    assert training_rows(opened(rows, ",reader=2")) == set(rows[:36])


def test_one_row_per_class_is_an_error():
    with pytest.raises(DataError, match="only one row per class"):
        opened([("x", "a"), ("y", "b")])


@pytest.mark.parametrize("path", ["photos", "names.csv", "stored.parquet"])
def test_images_keep_their_labels(path):
    names = {value: f"photos/{'ab'[value // 10]}/{value}.png" for value in range(20)}
    write(Path(), {name: png(value) for value, name in names.items()})
    labels = [name.split("/")[1] for name in names.values()]
    lines = map("{},{}\n".format, names.values(), labels, strict=False)
    Path("names.csv").write_text("image,label\n" + "".join(lines))
    if path.endswith("parquet"):
        import datasets

        columns = {"image": list(map(png, names)), "label": labels}
        datasets.Dataset.from_dict(columns).to_parquet(path)
    data, seen = open_data(f"hf:{path},validation=0.2", "none"), []
    for split, count in (("train", 8), ("validation", 2)):
        indices, images = np.arange(2 * count), np.empty((2 * count, 8, 8, 3), np.uint8)
        data.load_images(split, indices, images)
        seen += images[:, 0, 0, 0].tolist()
        assert data.labels(split, indices).tolist() == [0] * count + [1] * count
        assert (images[:, 0, 0, 0] // 10).tolist() == [0] * count + [1] * count
    assert sorted(seen) == list(range(20))


def save(*folders):
    files = {"1.png": png(1), "2.png": png(2), "1.txt": b"one", "2.txt": b"two"}
    write(Path("d"), {f"{folder}/{name}": files[name] for folder in folders for name in files})


KINDS = ["imagefolder", "textfolder", "hf"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["test", "val", "Validation", "test_images"])
def test_a_split_is_a_class_only_on_request(kind, name):
    save("cat", "dog", name)
    with pytest.raises(DataError, match=rf"^d/{name} would become a class.* add train=\. to"):
        open_data(f"{kind}:d,validation=0.5", "none")
    assert name in open_data(f"{kind}:d,validation=0.5,train=.", "none").classes


@pytest.mark.parametrize("kind", KINDS)
def test_similar_names_are_classes(kind):
    save("invalid", "test_tube", "train", "valid")
    assert len(open_data(f"{kind}:d,validation=0.5", "none").classes) == 4


@pytest.mark.parametrize("kind", KINDS)
def test_inside_the_training_directory_the_validation_set_confirms_a_class(kind):
    save("train/cat", "train/test", "val/cat")
    with pytest.raises(DataError, match=r"^d/train/test would become a class.*d/train,train=\."):
        open_data(f"{kind}:d", "none")
    spec = f"{kind.replace('hf', 'imagefolder')}:d/train,train=.,validation=../val"
    assert open_data(spec, "none").classes == ("cat", "test")
    save("val/test")
    assert open_data(f"{kind}:d", "none").classes == ("cat", "test")


def test_the_validation_directory_is_never_a_class():
    save("cat", "dog", "held/cat")
    with pytest.raises(DataError, match="d/held is the validation set, but it would also become"):
        open_data("imagefolder:d,train=.,validation=held", "none")


def test_a_stored_run_keeps_its_classes():
    save("cat", "test")
    assert open_data("imagefolder:d,validation=0.5,reader=2", "none").classes == ("cat", "test")


def test_prepare_needs_a_training_directory_for_such_a_class():
    save("flat/cat", "flat/test", "nested/train/cat", "nested/train/test")
    with pytest.raises(DataError, match="move all class directories into d/flat/train"):
        open_source(Path("d/flat"), val_share=0.5, class_from_name=False)
    source = open_source(Path("d/nested"), val_share=0.5, class_from_name=False)
    assert source.classes == ("cat", "test")
