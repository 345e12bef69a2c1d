"""Folders, pixels, arrays and texts as people have them give the samples of clean ones."""

from __future__ import annotations

import io
import tracemalloc
import unicodedata
from pathlib import Path

import numpy as np
import pytest
from archives import png, tar, write
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from PIL import Image, ImageOps

from arignote.base.errors import UserError
from arignote.config.load import resolve
from arignote.data import characters, npy
from arignote.data.base import data_of, open_data
from arignote.data.decode import decode
from arignote.data.prepared import prepare
from arignote.data.reading import describe
from arignote.data.sources import open_source
from arignote.data.words import split_words


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def images(spec, split="train"):
    data = open_data(spec, "none")
    indices = np.arange(getattr(data, f"{split}_size"))
    out = np.empty((len(indices), *data.sample_shape[1:], data.sample_shape[0]), np.uint8)
    data.load_images(split, indices, out)
    return out, [data.classes[label] for label in data.labels(split, indices)]


def values(spec, split="train"):
    pixels, classes = images(spec, split)
    return list(zip(pixels[:, 0, 0, 0].tolist(), classes, strict=True))


# Folders

PHOTOS = {
    "Train/cafe\u0301/1.bmp": png(1, "BMP"),
    "Train/cafe\u0301/2023/2.TIF": png(2, "TIFF"),
    "Train/tea/3.png": png(3),
    "Train/tea/@eaDir/3.png/thumb.jpg": png(9),
    "Train/tea/Thumbs.db": b"",
    "Train/tea/notes.txt": b"",
    "Train/__MACOSX/tea/3.png": b"",
    "valid/Café/4.png": png(4),
    "test/tea/5.png": png(5),
}


@pytest.mark.parametrize("kind", ["imagefolder", "hf"])
def test_folders_as_they_come(kind, monkeypatch):
    write(Path("cats, dogs/year=2024"), PHOTOS)
    monkeypatch.setenv("HOME", str(Path.cwd()))
    spec = f"{kind}:~/cats, dogs/year=2024,size=8"
    assert values(spec) == [(1, "café"), (2, "café"), (3, "tea")]
    assert values(spec, "validation") == [(4, "café")]
    assert values(f"{spec},validation=test", "validation") == [(5, "tea")]
    line = describe(open_data(spec, "none"))["message"]
    assert "2024/valid)" in line and line.endswith("café, tea · 1 file skipped (1 .txt)")


def test_a_tar_as_it_comes():
    files = {f"train_data/{name}".replace("Café", "café"): one for name, one in PHOTOS.items()}
    write(Path(), {"d.tar": tar(*files.items())})
    source = open_source(Path("d.tar"))
    labels = {split: each.tolist() for split, each in source.labels.items()}
    assert (source.classes, labels) == (("café", "tea"), {"train": [0, 0, 1], "validation": [0]})


def test_the_first_reader_keeps_its_files_and_its_split():
    write(Path(), {name.replace("Train", "train"): one for name, one in PHOTOS.items()})
    write(Path(), {"train/cafe\u0301/6.png": png(6), "train/__MACOSX/7.png": png(7)})
    assert values("imagefolder:.,reader=1") == [(7, "__MACOSX"), (6, "cafe\u0301"), (3, "tea")]
    assert values("imagefolder:.,reader=1", "validation") == [(5, "tea")]


def test_a_share_of_each_class_validates():
    write(Path(), {f"{'ab'[value % 2]}/{value}.png": png(value) for value in range(20)})
    Path("a/loop").symlink_to(Path("a").absolute())
    with pytest.raises(UserError, match=r"has no subdirectory named train .*validation=0\.1"):
        values("imagefolder:.")
    train, validation = (values("imagefolder:.,validation=0.2", s) for s in ("train", "validation"))
    assert [name for _, name in validation] == ["a", "a", "b", "b"]
    assert sorted(value for value, _ in train + validation) == list(range(20))


@pytest.mark.parametrize(
    ("folders", "options"),
    [
        (["zip/train/bus", "zip/train/train", "zip/val/bus"], ""),
        (["a_train/a_train/bus", "a_train/a_train/train", "a_test/a_test/bus"], ""),
        (["zip/bus", "zip/train"], ",validation=0.5"),
    ],
)
def test_folders_around_the_data_are_no_classes(folders, options):
    write(Path(), {f"{folder}/{n}.png": png(n) for folder in folders for n in (1, 2)})
    assert open_data(f"imagefolder:.{options}", "none").classes == ("bus", "train")


def test_two_folders_that_may_be_the_split():
    write(Path(), {f"{name}/a/1.png": png(1) for name in ("train_a", "train_b", "val")})
    with pytest.raises(UserError, match=r"train_a, train_b could be the train split\. Choose"):
        values("imagefolder:.")
    assert values("imagefolder:.,train=train_b") == [(1, "a")]


# Pixels


def saved(image, kind="PNG", **options):
    file = io.BytesIO()
    (Image.fromarray(image) if isinstance(image, np.ndarray) else image).save(file, kind, **options)
    return file.getvalue()


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "TIFF", "WEBP"])
@pytest.mark.parametrize("orientation", range(1, 9))
def test_images_are_upright(kind, orientation):
    exif = Image.Exif()
    exif[0x112] = orientation
    corners = Image.fromarray(np.array([[0, 80], [160, 240]], np.uint8)).resize((128, 64))
    content = saved(corners.convert("RGB"), kind, exif=exif)
    shown = ImageOps.exif_transpose(Image.open(io.BytesIO(content)))
    assert np.array_equal(decode(content, "a", None), shown)
    small = ImageOps.fit(shown, (8, 8), Image.Resampling.BILINEAR)
    assert np.abs(decode(content, "a", (8, 8)) - np.asarray(small, int)).max() < 8


@pytest.mark.parametrize(("stroke", "ground"), [(0, 255), (255, 0)])
def test_a_drawing_on_a_transparent_ground_stays_visible(stroke, ground):
    drawing = np.full((4, 4, 4), stroke, np.uint8)
    drawing[..., 3] = 255 * np.eye(4)
    assert decode(saved(drawing), "a", None)[0, :2, 0].tolist() == [stroke, ground]


@pytest.mark.parametrize(
    ("kind", "black", "white"), [("u2", 0, 4095), ("u2", 0, 65535), ("f4", 0, 1), ("i4", -99, 900)]
)
def test_all_deep_images_have_one_range(kind, black, white):
    ramp = np.linspace(black, white, 256).reshape(16, 16)
    bright, dark = (saved(one.astype(kind), "TIFF") for one in (ramp, (ramp + 3 * black) / 4))
    write(Path("d"), {"train/a/1.tif": bright, "train/a/2.tif": dark, "val/a/3.tif": dark})
    pixels = images("imagefolder:d")[0][..., 0].reshape(2, -1).astype(int)
    assert np.abs(pixels[0] - np.arange(256)).max() <= 1 and pixels[1].max() in (63, 64)
    assert np.array_equal(images("imagefolder:d", "validation")[0][0, ..., 0].ravel(), pixels[1])
    line = describe(open_data("imagefolder:d", "none"))["message"]
    assert f"pixel values {black} to {white} are rescaled to 0 to 255" in line
    prepare(open_source(Path("d")), Path("p"), size=16, workers=1, skip_bad=False, advance=int)
    assert np.array_equal(images("prepared:p")[0], images("imagefolder:d")[0])
    assert open_data("prepared:p", "none").pixel_levels == (black, white)


def test_prepare_keeps_any_class_name():
    names = (" a", '"b"', "c\nd", "caf\udce9")
    write(Path("d"), {f"{s}/{name}/1.png": png(1) for s in ("train", "val") for name in names})
    prepare(open_source(Path("d")), Path("p"), size=8, workers=1, skip_bad=False, advance=int)
    assert open_data("prepared:p", "none").classes == names


# Arrays

X = np.random.default_rng(0).integers(0, 256, (4, 6, 5, 3), dtype=np.uint8)
Y = np.array([0, 1, 2, 1])
NAMES = ("x_train", "y_train", "x_test", "y_test")


def save(x=X, y=Y, names=NAMES):
    for name, array in zip(names, (x, y, x, y), strict=True):
        np.save(name, array)


@pytest.mark.parametrize(
    ("how", "classes"),
    [
        ({"names": ("X_train", "Y_train", "X_valid", "Y_valid")}, "0121"),
        ({"names": ("train_images", "train_labels", "testImages", "test-labels")}, "0121"),
        ({"x": X.transpose(0, 3, 1, 2)}, "0121"),
        ({"x": X.astype(np.int64)}, "0121"),
        ({"y": Y.astype(">f4")}, "0121"),
        ({"y": Y[None]}, "0121"),
        ({"y": np.eye(3)[Y]}, "0121"),
        ({"y": Y + 1}, "1232"),
        ({"y": np.array(list("abcb"))}, "abcb"),
        ({"y": np.array([b"a", b"b ", b"c", b"b"])}, "abcb"),
    ],
)
def test_arrays_as_they_come(how, classes):
    save(**how)
    pixels, labels = images("npy:.")
    assert np.array_equal(pixels, X) and "".join(labels) == classes
    assert len(open_data("npy:.", "none").classes) == 3


@pytest.mark.parametrize("store", [np.savez, np.savez_compressed])
@pytest.mark.parametrize("path", ["d.npz", "."])
def test_archives(store, path):
    store("d.npz", **dict(zip(NAMES, (X, Y, X[:1], Y[:1]), strict=True)))
    Path("Classes.txt").write_bytes("\ufeff\r\ncat\r\n\r\ndog \r\nant\r\n".encode())
    pixels, labels = images(f"npy:{path}")
    assert np.array_equal(pixels, X) and labels == ["cat", "dog", "ant", "dog"]


def test_floats_get_their_channels_first_except_for_a_model_of_the_user():
    save(x=X / 255)
    for model, shape in (("digits-cnn", (3, 6, 5)), ("mine.py:Net", (6, 5, 3))):
        spec = data_of(resolve([("", {"run": {"model": model, "data": "npy:."}})]))
        assert open_data(spec, "none").sample_shape == shape
    inputs = open_data("npy:.", "none").validation_batch(np.arange(4)).inputs
    np.testing.assert_allclose(inputs, X.transpose(0, 3, 1, 2) / 255, rtol=1e-6)


@pytest.mark.parametrize("value", [np.nan, 1e300])
@pytest.mark.parametrize("searched", [0, 1000])
def test_a_sample_that_is_not_finite_is_named(monkeypatch, value, searched):
    monkeypatch.setattr(npy, "_SEARCHED_BYTES", searched)
    save(x=np.where(np.arange(8).reshape(4, 2) == 5, value, 0))
    with pytest.raises(
        UserError, match=r"x_train.npy, sample 2: .* at index \[1\].*allow_nan=true"
    ):
        open_data("npy:.", "none").train_batch(np.array([3, 2]), seed=0, epoch=0)
    batch = open_data("npy:.,allow_nan=true", "none").validation_batch(np.arange(4))
    assert not batch.inputs.isfinite().all()


def test_one_hot_rows_tell_the_number_of_classes():
    save(y=np.eye(5)[Y + 1])
    assert images("npy:.")[1] == list("1232") and len(open_data("npy:.", "none").classes) == 5


def test_rows_with_several_labels():
    save(y=np.array([[1, 0], [1, 1], [0, 1], [0, 1]]))
    with pytest.raises(UserError, match=r"sample 1: the label is not one-hot\. .*argmax"):
        open_data("npy:.", "none")


# Texts


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("यह किताब अच्छी है।", ["यह", "किताब", "अच्छी", "है"]),
        ("น้ำ ดีมาก", ["น้ำ", "ดีมาก"]),
        ("CAFE\u0301S, cafés", ["cafés", "cafés"]),
        ("isn\u2019t \u2018so\u2019 \ufb01ne", ["isn't", "so", "fine"]),
        ("好书\uff0c\uff2f\uff2b吗", ["好", "书", "ok", "吗"]),
    ],
)
def test_words(text, words):
    assert split_words(text) == words


def test_the_first_reader_keeps_its_words():
    assert split_words("cafe\u0301s 好书", reader=1) == ["cafe", "s", "好书"]


@seed(0)
@settings(max_examples=60, database=None)
@given(
    st.text("ae\u0301\u0323\r\n\u1100\u1161好\U0001f600", min_size=1, max_size=30),
    st.integers(0, 9),
)
def test_blocks_give_the_tokens_of_the_whole_text(tmp_path_factory, piece, shift):
    path, text = tmp_path_factory.mktemp("t") / "t", "x" * shift + (piece + "a") * 2000
    path.write_bytes(text.encode("utf-8-sig"))
    tokens = characters.Tokens(path, as_bytes=False, is_cleaned=True)
    out = np.empty(len(tokens) - 1, int)
    tokens.read(1, out)
    expected = unicodedata.normalize("NFC", text.replace("\r\n", "\n").replace("\r", "\n"))
    assert "".join(tokens.vocabulary[token] for token in out) == expected[1:]


@pytest.mark.parametrize("level", ["char", "byte"])
def test_a_text_is_not_held_in_memory(level):
    Path("t").write_text("some text\n" * 2_000_000)
    tracemalloc.start()
    data = open_data(f"text:t,level={level}", "none")
    out = data.new_arrays(2)
    data.load("validation", np.array([0, data.validation_size - 1]), out)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 5_000_000 and out.inputs.any()
    Path("t").write_text("short")
    with pytest.raises(UserError, match="was modified during the run"):
        data.load("train", np.arange(2), out)
