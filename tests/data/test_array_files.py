"""Data sets that are arrays in files (idx, cifar10, npy), in a package, or made up."""

from __future__ import annotations

import gzip
import pickle
import subprocess
import sys

import numpy as np
import pytest

from arignote.base.errors import UserError
from arignote.data.base import open_data


def noise(count, *shape):
    return np.random.default_rng(count).integers(0, 256, (count, *shape), dtype=np.uint8)


def check_pixels(data, pixels, labels):
    """That training samples are `pixels` (N, C, H, W), normalized, with `labels`."""
    batch = data.train_batch(np.arange(len(pixels)), seed=0, epoch=0)
    axes = (0, 2, 3)
    expected = (pixels - pixels.mean(axes, keepdims=True)) / pixels.std(axes, keepdims=True)
    np.testing.assert_allclose(batch.inputs, expected, atol=1e-5)
    assert batch.targets.tolist() == list(labels)


def refused(spec, message):
    with pytest.raises(UserError, match=message):
        open_data(spec, "none")


# idx


def encode(array):
    lengths = b"".join(length.to_bytes(4, "big") for length in array.shape)
    return bytes((0, 0, 8, array.ndim)) + lengths + array.tobytes()


@pytest.fixture
def idx(tmp_path):
    """Plain files for training, gzipped ones for validation."""
    for prefix, count, pack in (("train", 6, bytes), ("t10k", 2, gzip.compress)):
        suffix = ".gz" if prefix == "t10k" else ""
        for kind, array in (("images-idx3", noise(count, 4, 5)), ("labels-idx1", noise(count) % 2)):
            (tmp_path / f"{prefix}-{kind}-ubyte{suffix}").write_bytes(pack(encode(array)))
    return tmp_path


def test_idx(idx):
    data = open_data(f"idx:{idx}", "none")
    assert (data.train_size, data.validation_size, data.sample_shape) == (6, 2, (1, 4, 5))
    assert data.classes == ("0", "1")
    check_pixels(data, noise(6, 4, 5)[:, None], noise(6) % 2)


def test_damaged_idx(idx):
    images = idx / "train-images-idx3-ubyte"
    for content, message in (
        (encode(noise(6)), "starts with 00000801 instead of 00000803"),
        (encode(noise(6, 4, 5))[:-1], r"specifies 136 bytes, .* has 135\."),
        (encode(noise(0, 4, 5)), r"has no samples: .* has 16\. Download"),
        (encode(noise(5, 4, 5)), "contains 5 images, .* 6 labels"),
        (
            encode(noise(6, 4, 4)),
            "images are 4x4 with 1 channels, but the validation images are 5x4",
        ),
    ):
        images.write_bytes(content)
        refused(f"idx:{idx}", message)
    images.unlink()
    refused(f"idx:{idx}", r"neither train-images-idx3-ubyte nor .*\.gz, but idx:DIR requires")
    images.with_suffix(".gz").write_bytes(gzip.compress(encode(noise(6, 4, 5)))[:-9])
    refused(f"idx:{idx}", "cannot read .*Download the file again")


# cifar10


@pytest.mark.parametrize("folder", ["", "cifar-10-batches-bin"])
def test_cifar10(tmp_path, folder):
    files = [f"data_batch_{number}.bin" for number in range(1, 6)]
    for number, name in enumerate([*files, "test_batch.bin"], 1):
        records = noise(number, 3073)
        records[:, 0] %= 10
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / name).write_bytes(records.tobytes())
    data = open_data(f"cifar10:{tmp_path}", "none")
    assert (data.train_size, data.validation_size, data.sample_shape) == (15, 6, (3, 32, 32))
    assert data.classes[::9] == ("airplane", "truck")
    records = np.concatenate([noise(number, 3073) for number in range(1, 6)])
    check_pixels(data, records[:, 1:].reshape(-1, 3, 32, 32), records[:, 0] % 10)
    path = tmp_path / folder / "data_batch_3.bin"
    for content, message in (
        (bytes([9]) * 3073 + bytes([10]) * 3073, r"3.bin, sample 1: got label 10, but .* 0\.\.9"),
        (
            bytes(3072),
            "data_batch_3.bin is 3,072 bytes long, but its size should be a multiple of 3,073",
        ),
    ):
        path.write_bytes(content)
        refused(f"cifar10:{tmp_path}", message)
    path.unlink()
    refused(f"cifar10:{tmp_path}", r"not contain data_batch_3.bin\. Extract cifar-10-binary.tar.gz")


# npy


def write(folder, samples, split="train"):
    np.save(folder / f"x_{split}.npy", samples)
    np.save(folder / f"y_{split}.npy", np.arange(len(samples)) % 3)


@pytest.fixture
def npy(tmp_path):
    write(tmp_path, noise(6, 4, 6, 3))
    write(tmp_path, noise(3, 4, 6, 3), "test")
    return tmp_path


def test_npy_images(npy):
    data = open_data(f"npy:{npy}", "none")
    assert (data.train_size, data.validation_size, data.sample_shape) == (6, 3, (3, 4, 6))
    check_pixels(data, noise(6, 4, 6, 3).transpose(0, 3, 1, 2), np.arange(6) % 3)
    # If there are both, those called test often have no labels.
    write(npy, noise(6, 4, 6))
    write(npy, noise(2, 4, 6), "val")
    data = open_data(f"npy:{npy}", "none")
    assert (data.sample_shape, data.validation_size) == ((1, 4, 6), 2)


@pytest.mark.parametrize("kind", [np.float16, ">f8"])
def test_npy_numbers_stay_as_they_are(tmp_path, kind):
    numbers = np.linspace(-3, 1e4, 24).astype(kind).reshape(6, 2, 2)
    write(tmp_path, numbers)
    write(tmp_path, numbers[:3], "test")
    data = open_data(f"npy:{tmp_path}", "none")
    assert (data.sample_shape, data.sample_name, data.mean) == ((2, 2), "samples", ())
    batch = data.train_batch(np.array([5, 0]), seed=0, epoch=0)
    assert np.array_equal(batch.inputs, numbers[[5, 0]].astype(np.float32))


def test_npy_class_names(npy):
    names = npy / "classes.txt"
    names.write_text("red fox\nwolf\nÄsche\nlynx\n")
    assert open_data(f"npy:{npy}", "none").classes == ("red fox", "wolf", "Äsche", "lynx")
    refused(
        f"npy:{npy},num_classes=3", r"got num_classes=3, but classes.txt defines 4 classes\. Rem"
    )
    names.write_text("fox\nwolf\n")
    refused(f"npy:{npy}", r"y_train.npy, sample 2: got label 2, .* 0\.\.1 \(the classes of c")
    names.write_text("fox\nwolf\nfox\n")
    refused(f"npy:{npy}", r"classes.txt is empty or contains a duplicate name")


@pytest.mark.parametrize(
    ("name", "array", "message"),
    [
        ("x_train", np.zeros((6, 4), complex), r"contains complex128 .*must be images or numbers"),
        ("x_train", np.zeros(6), r"contains float64 values of shape \(6,\), .* must be images"),
        ("x_train", np.zeros((6, 4), object), "x_train.npy is not a complete .npy array"),
        ("x_train", np.zeros((0, 4, 4)), r"x_train.npy has shape \(0, 4, 4\), .* at least one"),
        (
            "x_test",
            noise(3, 4, 5, 3),
            r"\(4, 6, 3\), but the validation .* uint8 of shape \(4, 5, ",
        ),
        (
            "x_test",
            np.zeros((3, 4, 6, 3)),
            r"are uint8 .* validation samples are float64 .*Use the same",
        ),
        ("x_test", noise(2, 4, 6, 3), r"x_test.npy contains 2 samples, .* contains 3 labels"),
        ("y_train", np.arange(6) / 2, "y_train.npy, sample 1: the label 0.5 is not an integer"),
        (
            "y_train",
            np.arange(6) - 1,
            r"y_train.npy, sample 0: the label -1 is negative, which often marks",
        ),
        ("y_test", np.arange(3) + 1, r"y_test.npy, sample 2: got label 3, .* 0\.\.2 \(the cl"),
    ],
)
def test_npy_arrays_that_do_not_fit(npy, name, array, message):
    np.save(npy / f"{name}.npy", array)
    refused(f"npy:{npy}", message)


def test_npy_files_that_are_missing_or_no_arrays(npy):
    path = npy / "x_train.npy"
    for content in (b"", b"PK\x03\x04", pickle.dumps([1, 2, 3]), path.read_bytes()[:-1]):
        path.write_bytes(content)
        refused(f"npy:{npy}", r"x_train.npy is not a complete .npy array .*\(.*\)\. Save")
    path.unlink()
    refused(f"npy:{npy}", r"not contain x_train.npy\. Expected x_train.npy, y_train.npy, x")


# digits


def test_the_digits_are_split_by_class_and_none_is_in_both_splits():
    data = open_data("digits", "none")
    assert (data.train_size, data.validation_size, data.sample_shape) == (1437, 360, (1, 8, 8))
    train = data.train_batch(np.arange(1437), seed=0, epoch=0)
    validation = data.validation_batch(np.arange(360))
    counts = [np.bincount(batch.targets, minlength=10) for batch in (train, validation)]
    np.testing.assert_allclose(counts[1] / (counts[0] + counts[1]), 0.2, atol=0.01)
    # All of scikit-learn's digits are different, so equal pixels would be the same sample.
    one, other = ({i.numpy().tobytes() for i in each.inputs} for each in (train, validation))
    assert not one & other


def test_the_digits_without_scikit_learn(monkeypatch):
    monkeypatch.setitem(sys.modules, "sklearn", None)
    refused("digits", r"requires scikit-learn\. Install it with `pip install scikit-learn`\.$")


# synthetic


def test_synthetic():
    data = open_data("synthetic:1x4x6,3,train=7,validation=9", "none")
    assert (data.train_size, data.validation_size, data.sample_shape) == (7, 9, (1, 4, 6))
    assert data.validation_batch(np.arange(9)).targets.tolist() == [0, 1, 2] * 3
    # Large images repeat.
    data = open_data("synthetic:3x1024x1024,10,train=20,validation=1", "none")
    batch = data.train_batch(np.array([0, 10, 1]), seed=0, epoch=0)
    assert batch.inputs[0].equal(batch.inputs[1]) and not batch.inputs[0].equal(batch.inputs[2])
    refused("synthetic:3x0x32,10", "expected CHANNELSxHEIGHTxWIDTH and .* got 3x0x32,10")
    refused(
        "synthetic:9999x9999x9,10", "at most 33554432 values per image and 1000000 classes, but"
    )


# Without torch


PROGRAM = """
import sys
import numpy as np
from arignote.data.base import open_data
for spec in sys.argv[1:]:
    data = open_data(spec, "none")
    data.load("validation", np.arange(2), data.new_arrays(2))
print([name for name in ("torch", "sklearn") if name in sys.modules])
"""


def test_loaders_need_no_torch(npy):
    (npy / "text.txt").write_text("a text " * 400)
    specs = ["digits", "synthetic:3x8x8,10", f"text:{npy / 'text.txt'},length=16", f"npy:{npy}"]
    command = [sys.executable, "-c", PROGRAM, *specs]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "[]\n"
