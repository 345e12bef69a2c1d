"""`wds:`, `parquet:`, `textfolder:`, `skip_bad`, and the sources of `arignote prepare`."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import pytest
from archives import png, tar, write

from arignote.base.errors import DataError, UserError
from arignote.data.base import open_data
from arignote.data.decode import decode
from arignote.data.patterns import split_files
from arignote.data.sources import open_source

SAMPLE = ("a.png", png(1)), ("a.cls", b"0")


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def put(files):
    write(Path(), files)


def samples(spec, split="train"):
    """The classes, and the pixel value and the label of each image in order."""
    data = open_data(spec, "none")
    indices = np.arange(getattr(data, f"{split}_size"))
    images = np.empty((len(indices), 8, 8, 3), np.uint8)
    data.load_images(split, indices, images)
    pairs = zip(images[:, 0, 0, 0].tolist(), data.labels(split, indices).tolist(), strict=True)
    return data.classes, list(pairs)


def test_patterns():
    put(dict.fromkeys(["[d]/train-09.x", "[d]/train-10.x", "[d]/test-0.x", "[d]/a.x"], b""))
    expected = {"train": ["[d]/train-09.x", "[d]/train-10.x"], "validation": ["[d]/test-0.x"]}
    assert split_files("[d]/train-{09..10}.x", "") == split_files("[d]/train-*.x", "") == expected
    assert split_files("[d]/a.x", "[d]/test-{0..0}.x")["validation"] == ["[d]/test-0.x"]
    for pattern, message in [
        ("[d]/train-{09..11}.x", r"no file matches \[d\]/train-11.x"),
        ("[d]/train-{10..09}.x", r"descending order\. Write \{09..10\}"),
        ("[d]/a.x", r"does not have 'train' in its name\. Add validation=PATTERN"),
        ("[d]/train-09.x", r"no validation files match \[d\]/val-09.x .* Add validation=PATTERN"),
    ]:
        with pytest.raises(DataError, match=message):
            split_files(pattern, "")


def test_wds():
    first = tar(
        *(("d/b.PNG", png(5)), ("d/._b.png", b"x"), ("d/b.cls", b"\xef\xbb\xbf2\r\n")),
        *(("__meta__/x.json", b""), ("d/a.json", b'{"label": 0}'), ("d/a.png", png(7))),
    )
    put({"train-0.tar": first, "train-1.tar": tar(*SAMPLE), "val-0.tar": tar(*SAMPLE)})
    assert samples("wds:train-*.tar") == (("0", "1", "2"), [(5, 2), (7, 0), (1, 0)])
    put({"classes.txt": "\ufeffcat \r\ndog\r\ncafé\r\n\r\n".encode()})
    assert samples("wds:train-{0..1}.tar", "validation") == (("cat", "dog", "café"), [(1, 0)])
    put({"classes.txt": b"cat\n\ncaf\xe9\ndog"})
    with pytest.raises(DataError, match=r"classes.txt .* 0xe9 on line 3\). Save it with UTF-8"):
        samples("wds:train-*.tar")
    assert samples("wds:train-*.tar,reader=1")[0] == ("cat", "", "caf\ufffd", "dog")
    put({"classes.txt": "cat\ndog\nant".encode("utf-16-le")})
    with pytest.raises(DataError, match=r"classes\.txt is not valid UTF-8 text"):
        samples("wds:train-*.tar")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (tar(), "contains no samples"),
        (
            tar(SAMPLE[0], ("b.png", png(2)), SAMPLE[1]),
            "sample a has the files png, but each sample needs one",
        ),
        (
            tar(*SAMPLE, SAMPLE[1]),
            "sample a has the files png, cls, cls, but each sample needs one",
        ),
        (
            tar(SAMPLE[0], ("a.cls", b"cat")),
            "a.cls should contain .* class index, but contains b'cat'",
        ),
        (tar(SAMPLE[0], ("a.json", b'{"label": true}')), 'index under the key "label"'),
        (tar(("a.png", "elsewhere"), SAMPLE[1]), "a.png is a link"),
        (tar(("a.png", b"text"), SAMPLE[1]), "train.tar: a.png is not an image"),
        (gzip.compress(tar(*SAMPLE)), "is not a complete, uncompressed tar"),
        (tar(*SAMPLE)[:550], "is not a complete, uncompressed tar"),
        (tar(*SAMPLE)[:2048] + b"x" * 1024, "is corrupted or truncated at byte 2,048"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_tars(content, message):
    put({"train.tar": content, "val.tar": tar(*SAMPLE)})
    with pytest.raises(DataError, match=message):
        samples("wds:train.tar")


def test_a_tar_that_changes_while_it_is_used():
    put({"train.tar": tar(*SAMPLE), "val.tar": tar(*SAMPLE)})
    data = open_data("wds:train.tar", "resized-crop")
    put({"train.tar": b""})
    with pytest.raises(DataError, match=r"train\.tar was truncated while"):
        data.train_batch(np.arange(1), seed=0, epoch=0)


def write_table(name, **columns):
    import pyarrow
    from pyarrow import parquet

    parquet.write_table(pyarrow.table(columns), f"{name}.parquet")


def test_parquet_chooses_columns_by_type():
    images = [{"bytes": png(value), "path": "x.png"} for value in (3, 4)]
    write_table("train-0", jpg=images, label=["z", "a"], y=[0, 2])
    write_table("train-1", jpg=images[:1], label=["z"], y=[0])
    write_table("test-0", jpg=images[1:], label=["a"], y=[2])
    assert samples("parquet:.") == (("0", "1", "2"), [(3, 0), (4, 2), (3, 0)])
    texts = open_data("parquet:train-{0..1}.parquet,text=label,length=1", "none")
    assert texts.vocabulary[2:] == ("z", "a")
    write_table("other", jpg=images, z=[0, 1])
    with pytest.raises(DataError, match="column y is missing from the validation files"):
        samples("parquet:.,validation=other.parquet")
    write_table("null", jpg=images, y=[0, None])
    with pytest.raises(DataError, match="validation row 1 has no label"):
        samples("parquet:.,validation=null.parquet")
    put({"bad.parquet": b"PAR1", "empty/x": b""})
    with pytest.raises(DataError, match=r"^the datasets library cannot read bad\.parquet"):
        samples("parquet:.,validation=bad.parquet")
    with pytest.raises(DataError, match=r"empty contains none of train-\*\.parquet"):
        samples("parquet:empty")


def test_parquet_prefers_the_column_with_class_names():
    import datasets

    def save(split, names):
        rows = datasets.Dataset.from_dict({"image": [png(9)], "label": [0], "fine": [1]})
        rows.cast_column("fine", datasets.ClassLabel(names=names)).save_to_disk(split)

    save("train", ["z", "a"])
    save("test", ["z", "a"])
    assert samples("parquet:.") == (("z", "a"), [(9, 1)])
    save("val", ["a", "z"])
    assert samples("parquet:.", "validation") == (("z", "a"), [(9, 0)])


def test_textfolder():
    texts = {"train/pos/1.txt": "\ufeffGood, GOOD film", "train/neg/1.TXT": "bad film isn't good"}
    texts |= {"train/unsup/1.txt": "x x x x", "test/pos/1.txt": "new film"}
    put({name: text.encode() for name, text in texts.items()})
    data = open_data("textfolder:.,vocabulary=5,length=4", "none")
    assert (data.classes, data.vocabulary[2:]) == (("neg", "pos"), ("good", "film", "bad"))
    inputs, targets = data.train_batch(np.arange(2), seed=0, epoch=0)
    assert (inputs.tolist(), targets.tolist()) == ([[4, 3, 1, 2], [2, 2, 3, 0]], [0, 1])
    assert data.validation_batch(np.arange(1)).inputs.tolist() == [[1, 3, 0, 0]]


def test_skip_bad():
    put({"train/a/1.png": png(1)[:50], "train/a/2.png": png(2), "train/b/3.png": png(3, "BMP")})
    put({"train/b/4.png": png(4), "val/a/5.png": png(5)})
    with pytest.raises(DataError, match=r"1\.png is corrupted .* skip_bad=true"):
        samples("imagefolder:.")
    assert samples("imagefolder:.,skip_bad=true") == (("a", "b"), [(2, 0), (3, 1), (4, 1)])
    assert samples("imagefolder:.,skip_bad=true,reader=1") == (("a", "b"), [(2, 0), (4, 1)])
    put({"val/a/5.png": b""})
    with pytest.raises(DataError, match="val/a contains only unreadable images"):
        samples("imagefolder:.,skip_bad=true")


@pytest.mark.parametrize("axes", [(0, 1, 2, 3), (0, 3, 1, 2)])
def test_cifar10_as_arrays(axes):
    images = np.random.default_rng(0).integers(0, 256, (2, 32, 32, 3), np.uint8)
    for split in ("train", "test"):
        np.save(f"x_{split}.npy", images.transpose(axes))
        np.save(f"y_{split}.npy", [[9], [3]])
    data, loaded = open_data("cifar10:.", "none"), np.empty_like(images)
    data.load_images("train", np.arange(2), loaded)
    assert np.array_equal(loaded, images)
    assert [data.classes[label] for label in data.labels("train", [0, 1])] == ["truck", "cat"]
    np.save("x_test.npy", images / 255)
    with pytest.raises(DataError, match=r"x_test\.npy contains float64 .* must be uint8 of shape"):
        open_data("cifar10:.", "none")


def listed(path, val_share=None):
    """The pixel value and the class of each image of a source, for training and for validation."""
    source = open_source(Path(path), val_share=val_share)
    return [
        [
            (decode(files.read(index), "", None)[0, 0, 0], source.classes[label])
            for index, label in enumerate(source.labels[split])
        ]
        for split, files in source.files.items()
    ]


def test_a_tar_gives_what_its_folder_gives():
    files = {"d/train/b-c/1.png": png(1), "d/train/b/2.png": png(2), "d/train/b/10.png": png(3)}
    files |= {"d/test/b/4.png": png(4), "d/train/b/._2.png": b""}
    put({**files, "d.tar": tar(("./d/train/b/2.png", png(99)), *files.items())})
    assert listed("d.tar") == listed("d") == [[(3, "b"), (2, "b"), (1, "b-c")], [(4, "b")]]


def test_classes_from_names():
    files = {f"d/{'ab'[value % 2]}_x_{value}.png": png(value) for value in range(8)}
    put({**files, "d.tar": tar(*files.items())})
    train, validation = listed("d", 0.3)
    assert listed("d.tar", 0.3) == [train, validation]
    assert sorted(train + validation) == [(value, "ab"[value % 2]) for value in range(8)]
    # The first release chose the same images.
    assert [value for value, _ in validation] == [2, 6, 1, 5, 7]


def test_imagenet():
    inner = [(f"n{n}.tar", tar((f"n{n}_1.JPEG", png(n)))) for n in (2, 1)]
    put({"ILSVRC2012_img_train.tar": tar(*inner)})
    put({"ILSVRC2012_img_val.tar": tar(("v.JPEG", png(3)))})
    with pytest.raises(DataError, match=r"but val_labels\.txt is missing"):
        listed(".")
    put({"val_labels.txt": b"\xef\xbb\xbfv.JPEG\tn2\r\n\r\n"})
    assert listed(".") == [[(1, "n1"), (2, "n2")], [(3, "n2")]]
    for lines, message in [
        (b"v.JPEG,n2", "line 1: expected FILENAME CLASS .* got 'v.JPEG,n2'"),
        (b"v.JPEG n2\nv.JPEG n1", "line 2: .* one class per file"),
        (b"w.JPEG n2", "has no entry for v.JPEG"),
        (b"v.JPEG n3", "v.JPEG: unknown class 'n3'"),
    ]:
        put({"val_labels.txt": lines})
        with pytest.raises(DataError, match=message):
            listed(".")


@pytest.mark.parametrize(
    ("path", "val_share", "message"),
    [
        ("nothing", None, "nothing does not exist"),
        ("d", None, "d contains neither a train directory .* add --class-from-name"),
        ("d.tar", None, "d.tar contains no train images"),
        ("cut.tar", 0.5, "is corrupted or truncated at byte 1,024"),
        ("d.tar", 0.5, "start with the class and an underscore, but got .*a.png"),
        ("empty.tar", 0.5, "contains no images"),
        ("d", 1e-9, "--val-share 1e-09 leaves none of the 1 images for validation. Use a higher"),
    ],
)
def test_bad_sources(path, val_share, message):
    put({"d/a_1.png": png(1), "d.tar": tar(*SAMPLE), "cut.tar": tar(*SAMPLE)[:1024]})
    put({"empty.tar": tar()})
    with pytest.raises(UserError, match=message):
        listed(path, val_share)
