"""What every member of the registry of data sets must do, on tiny generated files."""

from __future__ import annotations

import re

import numpy as np
import pytest
import torch
from archives import tar, write
from PIL import Image

from arignote.base.errors import DataError, UserError
from arignote.config.registry import DATA
from arignote.config.settings import Loading, Settings
from arignote.data.base import Batch, open_data
from arignote.data.imagefolder import list_images
from arignote.data.images import normalize
from arignote.data.prepared import prepare
from arignote.data.worker_dataset import dataset_for_worker


def random_images(count, *shape):
    return np.random.default_rng(count).integers(0, 256, (count, *shape), dtype=np.uint8)


def make_digits(folder):
    return "digits"


def make_synthetic(folder):
    return "synthetic:3x16x16,10,train=40,validation=12"


def make_imagefolder(folder):
    for split, count in (("train", 20), ("test", 5)):
        for name in ("cat", "dog"):
            (folder / split / name).mkdir(parents=True)
            for place, pixels in enumerate(random_images(count, 16, 24, 3)):
                Image.fromarray(pixels).save(folder / split / name / f"{place:03}.png")
    return f"imagefolder:{folder}"


def make_prepared(folder):
    make_imagefolder(folder / "images")
    prepare(
        list_images(folder / "images"),
        folder / "prepared",
        size=16,
        workers=1,
        skip_bad=False,
        advance=lambda images: None,
    )
    return f"prepared:{folder / 'prepared'},size=15"


def make_cifar10(folder):
    for name in (*(f"data_batch_{number}.bin" for number in range(1, 6)), "test_batch.bin"):
        records = random_images(8, 3073)
        records[:, 0] %= 10
        (folder / name).write_bytes(records.tobytes())
    return f"cifar10:{folder}"


def make_idx(folder):
    for prefix, count in (("train", 40), ("t10k", 10)):
        for kind, array in (
            ("images-idx3", random_images(count, 28, 28)),
            ("labels-idx1", (np.arange(count) % 10).astype(np.uint8)),
        ):
            lengths = b"".join(length.to_bytes(4, "big") for length in array.shape)
            content = bytes((0, 0, 8, array.ndim)) + lengths + array.tobytes()
            (folder / f"{prefix}-{kind}-ubyte").write_bytes(content)
    return f"idx:{folder}"


def make_hf(folder):
    return make_imagefolder(folder).replace("imagefolder", "hf")


def make_hf_texts(folder):
    for split, count in (("train", 40), ("test", 10)):
        rows = (f"The {place + 1}th film{' kind' * place},{place % 2}" for place in range(count))
        (folder / f"{split}.csv").write_text("\n".join(("text,label", *rows)))
    return f"hf:{folder},vocabulary=20,length=16"


def make_wds(folder):
    make_imagefolder(folder)
    for split in ("train", "test"):
        members = []
        for key, path in enumerate(sorted((folder / split).glob("*/*"))):
            members += [(f"{key}.png", path.read_bytes()), (f"{key}.cls", b"%d" % (key % 2))]
        write(folder, {f"{split}-0.tar": tar(*members)})
    return f"wds:{folder}/train-*.tar"


def make_parquet(folder):
    import pyarrow
    from pyarrow import parquet

    make_imagefolder(folder)
    for split in ("train", "test"):
        images = [path.read_bytes() for path in sorted((folder / split).glob("*/*"))]
        table = pyarrow.table({"image": images, "label": np.arange(len(images)) % 2})
        parquet.write_table(table, folder / f"{split}-0.parquet")
    return f"parquet:{folder}"


def make_textfolder(folder):
    for split, count in (("train", 40), ("test", 10)):
        write(folder, {f"{split}/{n % 2}/{n}.txt": b"Film %d" % n for n in range(count)})
    return f"textfolder:{folder},vocabulary=20,length=16"


def make_npy(folder):
    for split, count in (("train", 40), ("test", 10)):
        np.save(folder / f"x_{split}.npy", random_images(count, 16, 12, 3))
        np.save(folder / f"y_{split}.npy", np.arange(count) % 5)
    return f"npy:{folder}"


def make_numbers(folder):
    for split, count in (("train", 40), ("test", 10)):
        np.save(folder / f"x_{split}.npy", random_images(count, 4, 3, 2) / 256)
        np.save(folder / f"y_{split}.npy", np.arange(count) % 5)
    return f"npy:{folder}"


def make_text(folder):
    words = " ".join(f"word {number} of a text." for number in range(400))
    (folder / "text.txt").write_text(words)
    return f"text:{folder / 'text.txt'},length=16,validation=0.2"


MAKERS = {
    "digits": make_digits,
    "synthetic": make_synthetic,
    "imagefolder": make_imagefolder,
    "prepared": make_prepared,
    "cifar10": make_cifar10,
    "idx": make_idx,
    "hf": make_hf,
    "hf texts": make_hf_texts,
    "wds": make_wds,
    "parquet": make_parquet,
    "textfolder": make_textfolder,
    "npy": make_npy,
    "npy numbers": make_numbers,
    "text": make_text,
}
"""A second one of a member has a name of two words."""
NO_IMAGES = ("text", "textfolder", "hf texts", "npy numbers")
"""Those whose samples are tokens or numbers; the others' are images."""
NAMES = list(MAKERS)
AUGMENTATIONS = ("none", "crop+mirror", "resized-crop+mirror")


def spoil_idx(folder):
    path = folder / "train-labels-idx1-ubyte"
    path.write_bytes(path.read_bytes()[:-1] + b"\xc8")


def spoil_hf(folder):
    path = folder / "train.csv"
    path.write_text(f"{path.read_text()[:-1]}200")


def spoil_npy(folder):
    labels = np.load(folder / "y_train.npy")
    labels[-1] = 200
    np.save(folder / "y_train.npy", labels)


NUMBERED = {
    "idx": (spoil_idx, r"train-labels-idx1-ubyte, sample 39"),
    "npy": (spoil_npy, r"y_train\.npy, sample 39"),
    "npy numbers": (spoil_npy, r"y_train\.npy, sample 39"),
    "hf texts": (spoil_hf, r"train row 39 \(line 41 of train\.csv\)"),
}
"""Members whose labels are numbers: gives the last training sample label 200, and its place."""


def test_every_member_has_a_maker():
    assert {name.split()[0] for name in NAMES} == {entry.name for entry in DATA}


@pytest.fixture(params=[name for name in NAMES if name not in NO_IMAGES])
def images(request, tmp_path):
    return MAKERS[request.param](tmp_path)


@pytest.fixture(
    params=[(n, a) for n in NAMES for a in AUGMENTATIONS[: 1 if n in NO_IMAGES else None]],
    ids=str,
)
def data(request, tmp_path):
    name, augment = request.param
    return open_data(MAKERS[name](tmp_path), augment)


def check_batch(data, batch, count):
    assert isinstance(batch, Batch)
    assert batch.inputs.shape == (count, *data.sample_shape)
    assert batch.inputs.dtype == (torch.int64 if data.vocabulary else torch.float32)
    assert batch.inputs.is_contiguous()
    one_each = data.vocabulary == data.classes
    assert batch.targets.shape == ((count, *data.sample_shape) if one_each else (count,))
    assert batch.targets.dtype == torch.int64
    if count:
        assert batch.targets.min() >= 0
        assert batch.targets.max() < len(data.classes)
    if count and data.vocabulary:
        assert batch.inputs.min() >= 0
        assert batch.inputs.max() < len(data.vocabulary)


def test_shapes_and_types(data):
    assert len(data.sample_shape) == (1 if data.vocabulary else 3)
    for size in (data.train_size, min(data.train_size, 3), 0):
        check_batch(data, data.train_batch(np.arange(size), seed=0, epoch=0), size)
    for size in (data.validation_size, 1, 0):
        check_batch(data, data.validation_batch(np.arange(size)), size)


def test_a_batch_holds_the_samples_in_the_order_asked_for(data):
    indices = np.array([5, 0, data.train_size - 1, 5])
    batch = data.train_batch(indices, seed=7, epoch=3)
    for place in range(len(indices)):
        alone = data.train_batch(indices[place : place + 1], seed=7, epoch=3)
        assert alone.inputs[0].equal(batch.inputs[place])
        assert alone.targets[0].equal(batch.targets[place])
    indices = np.array([1, data.validation_size - 1, 0])
    batch = data.validation_batch(indices)
    for place in range(len(indices)):
        alone = data.validation_batch(indices[place : place + 1])
        assert alone.inputs[0].equal(batch.inputs[place])
        assert alone.targets[0].equal(batch.targets[place])


@pytest.mark.parametrize("name", NUMBERED)
def test_one_wrong_label_gives_a_warning_that_names_its_sample(name, tmp_path, caplog):
    spec = MAKERS[name](tmp_path)
    classes = len(open_data(spec, "none").classes)
    spoil, place = NUMBERED[name]
    spoil(tmp_path)
    assert len(open_data(spec, "none").classes) == 201
    assert len(open_data(f"{spec},num_classes=300", "none").classes) == 300
    [warning] = caplog.messages
    assert re.search(
        rf"{place} has label 200, but no sample has label {classes}, so only {classes + 1} of 201 "
        r"classes have samples\. Correct the labels, or add num_classes=201 if",
        warning,
    )
    with pytest.raises(DataError, match=rf"{place}: got label 200, but .* 0\.\.199 \(the"):
        open_data(f"{spec},num_classes=200", "none")


@pytest.mark.parametrize("augment", AUGMENTATIONS[1:])
def test_seed_and_epoch_decide_the_augmentation(images, augment):
    plain, augmented = open_data(images, "none"), open_data(images, augment)
    indices = np.arange(16)
    base = augmented.train_batch(indices, seed=1, epoch=2)
    again = open_data(images, augment).train_batch(indices, seed=1, epoch=2)
    assert base.inputs.equal(again.inputs) and base.targets.equal(again.targets)
    assert base.inputs.equal(augmented.train_batch(indices, seed=1, epoch=2).inputs)
    assert not base.inputs.equal(augmented.train_batch(indices, seed=1, epoch=3).inputs)
    assert not base.inputs.equal(augmented.train_batch(indices, seed=2, epoch=2).inputs)
    unchanged = plain.train_batch(indices, seed=1, epoch=2)
    assert unchanged.inputs.equal(plain.train_batch(indices, seed=2, epoch=3).inputs)
    assert unchanged.targets.equal(base.targets)


@pytest.mark.parametrize("augment", AUGMENTATIONS[1:])
def test_validation_is_not_augmented(images, augment):
    indices = np.arange(open_data(images, "none").validation_size)
    plain = open_data(images, "none").validation_batch(indices)
    assert plain.inputs.equal(open_data(images, augment).validation_batch(indices).inputs)


def test_images_as_bytes_for_a_device_that_normalizes(images):
    data = open_data(images, "crop+mirror")
    in_bytes = dataset_for_worker(data, Settings(loading=Loading(normalize="device")))
    batch = data.train_batch(np.arange(9), seed=1, epoch=2)
    raw = in_bytes.train_batch(np.arange(9), seed=1, epoch=2)
    expected = np.empty(batch.inputs.shape, np.float32)
    normalize(raw.inputs.numpy(), data.mean, data.deviation, expected)
    assert batch.inputs.equal(torch.from_numpy(expected))
    assert batch.targets.equal(raw.targets)


def test_training_inputs_are_normalized(images):
    data = open_data(images, "none")
    inputs = data.train_batch(np.arange(data.train_size), seed=0, epoch=0).inputs
    deviation, mean = torch.std_mean(inputs, dim=(0, 2, 3))
    # The numbers come from at most 1,000 images of all.
    torch.testing.assert_close(mean, torch.zeros_like(mean), atol=0.02, rtol=0)
    torch.testing.assert_close(deviation, torch.ones_like(deviation), atol=0.02, rtol=0)


@pytest.mark.parametrize("name", NO_IMAGES)
def test_what_is_no_image_cannot_be_augmented(name, tmp_path):
    spec = MAKERS[name](tmp_path)
    with pytest.raises(
        UserError, match=f"dataset {name.split()[0]} contains no images to augment. Set train.a"
    ):
        open_data(spec, "mirror")


def test_a_batch_can_be_changed_without_changing_the_data(data):
    before = data.train_batch(np.arange(4), seed=0, epoch=0)
    expected = before.inputs.clone(), before.targets.clone()
    before.inputs.zero_()
    before.targets.zero_()
    after = data.train_batch(np.arange(4), seed=0, epoch=0)
    assert after.inputs.equal(expected[0]) and after.targets.equal(expected[1])
