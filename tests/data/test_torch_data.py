"""TorchData: items as batches, random numbers that are each item's own, and what is refused."""

from __future__ import annotations

import random
import re

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils import data as torch_data
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from arignote import TorchData
from arignote.base.errors import DataError, UserError


class Items:
    """Any items; nothing of torch's is needed."""

    def __init__(self, *items):
        self.items = items

    def __getitem__(self, index):
        return self.items[index]

    def __len__(self):
        return len(self.items)


class Drawn(Items):
    """Input: a number of each generator; target: the index."""

    def __init__(self, count):
        super().__init__(*range(count))

    def __getitem__(self, index):
        drawn = torch.rand(1, dtype=torch.float64).item(), np.random.rand(), random.random()
        return torch.tensor(drawn), index


class Failing(Drawn):
    def __getitem__(self, index):
        value, target = super().__getitem__(index)
        if index == 2:
            raise ZeroDivisionError("no light in picture 2")
        return value, target


class Stream(IterableDataset):
    def __iter__(self):
        return iter([])


PAIR = (torch.zeros(2), 0)


def made(*items, classes=range(10)):
    return TorchData(Items(*items), Items(PAIR), classes=classes)


def test_tensors():
    inputs, targets = torch.rand(6, 3, 4, 4, dtype=torch.float64), torch.arange(6) % 3
    train = TensorDataset(inputs, targets.int())
    data = TorchData(train, Subset(train, [5, 1]), classes=["cat", "dog", "elk"])
    assert (data.train_size, data.validation_size) == (6, 2)
    assert (data.sample_shape, data.sample_name) == ((3, 4, 4), "samples")
    assert data.classes == ("cat", "dog", "elk")
    batch = data.train_batch(np.array([4, 0]), seed=0, epoch=0)
    assert batch.inputs.equal(inputs[[4, 0]].float())
    assert (batch.targets.tolist(), batch.targets.dtype) == ([1, 0], torch.int64)
    batch.inputs.zero_()
    assert data.validation_batch(np.arange(2)).inputs.equal(inputs[[5, 1]].float())


@pytest.mark.parametrize(
    ("value", "dtype"),
    [
        (torch.ones(2, dtype=torch.bfloat16), torch.float32),
        (torch.ones(2, dtype=torch.uint8), torch.float32),
        (torch.tensor([True, True]), torch.float32),
        (torch.ones(2, dtype=torch.int32), torch.int64),
        (np.ones(2), torch.float32),
        (np.ones(2, np.int16), torch.int64),
        (1.0, torch.float32),
        (1, torch.int64),
        (np.float64(1), torch.float32),
    ],
)
def test_kinds_of_inputs(value, dtype):
    data = made((value, np.uint8(3)), (value, 3))
    assert data.sample_shape == np.shape(value)
    batch = data.train_batch(np.arange(2), seed=0, epoch=0)
    assert (batch.inputs.dtype, batch.inputs.shape) == (dtype, (2, *np.shape(value)))
    assert (batch.inputs == 1).all()
    assert batch.targets.tolist() == [3, 3]


def test_targets_with_axes():
    mask = np.array([[0, 255], [1, 0]], np.uint8)
    data = made((np.zeros((1, 2, 2)), mask), (np.zeros((1, 2, 2)), mask), classes=("no", "yes"))
    targets = data.train_batch(np.array([1]), seed=0, epoch=0).targets
    assert (targets.tolist(), targets.dtype) == ([mask.tolist()], torch.int64)


def test_names_of_the_classes():
    train = Items(PAIR)
    train.classes = ["cat", "dog"]
    assert TorchData(train, train).classes == ("cat", "dog")
    assert TorchData(train, train, classes=range(3)).classes == ("0", "1", "2")
    for classes in ((), 10, "cats", []):
        message = r"a name for each class, such as .*range\(10\), but got classes="
        with pytest.raises(UserError, match=message):
            TorchData(Items(PAIR), Items(PAIR), classes=classes)


def test_random_numbers_are_those_of_seed_epoch_and_index():
    data = TorchData(Drawn(5), Drawn(3), classes=range(5))
    batch = data.train_batch(np.array([3, 0, 3]), seed=1, epoch=2).inputs
    assert batch[0].equal(batch[2])
    assert batch.unique().numel() == 6
    assert data.train_batch(np.array([0]), seed=1, epoch=2).inputs[0].equal(batch[1])
    for seed, epoch in ((1, 3), (2, 2)):
        other = data.train_batch(np.array([3, 0]), seed=seed, epoch=epoch).inputs
        assert (other != batch[:2]).all()
    once, again = (data.validation_batch(np.arange(3)).inputs for _ in range(2))
    assert once.equal(again)


def test_the_generators_of_the_model_are_left_alone():
    def draw():
        return torch.rand(1).item(), np.random.rand(), random.random()

    def seed():
        torch.manual_seed(7)
        np.random.seed(7)
        random.seed(7)

    seed()
    expected = draw()
    seed()
    data = TorchData(Failing(5), Drawn(3), classes=range(5))
    data.train_batch(np.arange(2), seed=0, epoch=0)
    data.validation_batch(np.arange(2))
    with pytest.raises(ZeroDivisionError):
        data.train_batch(np.arange(5), seed=0, epoch=0)
    assert draw() == expected


def test_what_an_item_raises_is_passed_on():
    data = TorchData(Failing(5), Drawn(3), classes=range(5))
    with pytest.raises(ZeroDivisionError, match=r"^no light in picture 2$") as caught:
        data.train_batch(np.arange(5), seed=0, epoch=0)
    assert caught.value.__cause__ is None and caught.value.__context__ is None
    assert caught.traceback[-1].name == "__getitem__"


def test_a_loader_stands_for_its_data_set():
    train = TensorDataset(torch.arange(6.0)[:, None], torch.arange(6))
    loader = DataLoader(train, batch_size=4, shuffle=True, drop_last=True)
    data = TorchData(loader, loader, classes=range(6))
    assert (data.train_size, data.sample_shape) == (6, (1,))
    assert data.train_batch(np.arange(6), seed=0, epoch=0).inputs.flatten().tolist() == [*range(6)]


NUMBERS = TensorDataset(torch.arange(20.0)[:, None], torch.arange(20) % 2)


class Buckets:
    """A sampler of batches that drops another sample in each epoch."""

    def __iter__(self):
        return iter(torch.randperm(20)[:19].view(-1, 1).tolist())


class MostOfSplit:
    """A sampler of batches for the first 19 samples, which drops one in each epoch."""

    def __iter__(self):
        return iter(torch.randperm(19)[:18].view(-1, 3))


class Endless:
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __iter__(self):
        while True:
            yield from torch.randperm(20)


class ByEpoch:
    """It draws with a generator of its own, from the epoch's number."""

    def __init__(self, weights):
        self._chances = np.divide(weights, sum(weights))

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        generator = np.random.default_rng(getattr(self, "epoch", 0))
        return iter(generator.choice(20, size=20, p=self._chances))


def distributed(**attributes):
    sampler = torch_data.DistributedSampler(NUMBERS, 4, 1)
    vars(sampler).update(attributes)
    return sampler


def samples_of(**options):
    data = TorchData(DataLoader(NUMBERS, **options), NUMBERS, classes=range(2))
    batch = data.train_batch(np.arange(data.train_size), seed=0, epoch=0)
    return batch.inputs.flatten().tolist()


@pytest.mark.parametrize(
    ("options", "samples"),
    [
        ({"sampler": torch_data.SubsetRandomSampler([7, 3, 5])}, [3, 5, 7]),
        ({"sampler": [4, 4, 1]}, [1, 4, 4]),
        ({"sampler": torch_data.SequentialSampler(range(3)), "batch_size": None}, [0, 1, 2]),
        ({"batch_sampler": [[9, 2], [1]]}, [1, 2, 9]),
        ({"batch_sampler": Buckets()}, range(20)),
        ({"sampler": torch_data.DistributedSampler(NUMBERS, 4, 1)}, range(20)),
        ({"batch_sampler": MostOfSplit()}, range(19)),
        ({"sampler": Endless(20)}, range(20)),
        ({"sampler": Endless(2**31)}, range(20)),
        ({"sampler": distributed(sampler=torch_data.SubsetRandomSampler([7, 3]))}, [3, 7]),
        ({"sampler": torch_data.BatchSampler(range(5), 2, False), "batch_size": None}, range(5)),
        ({"batch_size": None, "collate_fn": lambda item: item}, range(20)),
        ({"collate_fn": lambda items: [*map(torch.stack, zip(*items, strict=True))]}, range(20)),
    ],
)
def test_a_loader_stands_for_the_samples_that_it_selects(options, samples, caplog):
    assert samples_of(**options) == list(samples) and not caplog.text


def test_a_users_sampler_that_draws_evenly_gets_a_warning(caplog):
    assert samples_of(sampler=ByEpoch([1] * 20)) == [*range(20)]
    assert "draw 20 random samples" in caplog.text


def test_a_loader_that_draws_evenly_gets_a_warning(caplog):
    sampler = torch_data.RandomSampler(NUMBERS, replacement=True, num_samples=5)
    assert samples_of(sampler=sampler) == [*range(20)] and "draw 5 random samples" in caplog.text


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"sampler": torch_data.WeightedRandomSampler(range(20), 20)}, "use class weights"),
        ({"collate_fn": lambda items: [2 * x for x in torch_data.default_collate(items)]}, "stack"),
        ({"collate_fn": list}, "collate_fn"),
        ({"collate_fn": lambda items: torch_data.default_collate(items)[::-1]}, "collate_fn"),
        ({"batch_size": None, "collate_fn": lambda item: (2 * item[0], item[1])}, "collate_fn"),
        ({"sampler": ByEpoch([9, 9] + [1] * 18)}, "uses a ByEpoch"),
        ({"sampler": ByEpoch([0, 0] + [1] * 18)}, "uses a ByEpoch"),
        ({"sampler": distributed(weights=torch.arange(20))}, "use class weights"),
        (
            {"sampler": distributed(sampler=torch_data.WeightedRandomSampler(range(20), 20))},
            "uses a WeightedRandomSampler",
        ),
    ],
)
def test_a_loader_whose_meaning_would_be_lost_is_refused(options, words):
    with pytest.raises(UserError, match=words):
        samples_of(**options)


def test_a_collate_fn_may_round_to_float32_and_classes_may_be_a_number():
    pairs = Items(*[(torch.zeros(2), 0.1)] * 4)
    pairs.classes = 10

    def collate(items):
        return torch.stack([x for x, _ in items]), torch.tensor([y for _, y in items])

    assert TorchData(DataLoader(pairs, 2, collate_fn=collate), pairs).train_size == 4


def labeled(labels, classes, *, stated=False, **attributes):
    found = Items(*((torch.zeros(2), label) for label in labels))
    found.classes = list(classes)
    if stated:
        found.class_to_idx = {name: number for number, name in enumerate(classes)}
    vars(found).update(attributes)
    return found


def validated(train, validation):
    data = TorchData(train, validation)
    return data.validation_batch(np.arange(data.validation_size)).targets.tolist()


@pytest.mark.parametrize(
    ("ours", "theirs", "stated", "labels", "expected", "words"),
    [
        ("abcd", "abd", True, [0, 1, 2], [0, 1, 3], "remapped .* d is now 3 instead of 2"),
        ("abcd", "dcba", True, [0, 1, -100], [3, 2, -100], "remapped"),
        ("abcd", "abd", False, [2, 1, 0], [3, 1, 0], "remapped"),
        ([0, 1, 2, 3], [0, 2, 3], False, [0, 1, 2], [0, 2, 3], "remapped"),
        ("abcd", "dcba", False, [0, 1, 2], [0, 1, 2], "labels unchanged.*class_to_idx"),
        ("abcd", "db", False, [0, 1], [0, 1], "labels unchanged.*class_to_idx"),
        ("abcd", "abcde", False, [0, 3], [0, 3], "labels unchanged.*class_to_idx"),
        # These have the training set's numbers already.
        ("abcd", "acd", False, [0, 2, 3], [0, 2, 3], "labels unchanged.*class_to_idx"),
        ("abcd", "acd", True, [0, 2, 3], [0, 2, 3], "labels unchanged.*class_to_idx"),
        ([2, 0, 3, 1], [2, 0, 1], False, [2, 0, 1], [2, 0, 1], "labels unchanged"),
        ("ab", "AB", True, [0, 1], [0, 1], "labels unchanged.*A, B refer to the same"),
        ("abcd", "ab", True, [0, 1], [0, 1], "^$"),
        ("abcd", "abcd", False, [3, 1], [3, 1], "^$"),
    ],
)
def test_labels_are_only_renumbered_on_evidence(
    ours, theirs, stated, labels, expected, words, caplog
):
    sets = labeled([0], ours, stated=stated), labeled(labels, theirs, stated=stated)
    assert validated(*sets) == expected
    assert re.search(words, caplog.text)


def test_the_same_class_to_idx_settles_it(caplog):
    numbers = {"a": 0, "b": 1, "c": 2}
    sets = (labeled([0, 1], names, class_to_idx=numbers) for names in ("abc", "bc"))
    assert validated(*sets) == [0, 1] and not caplog.text


def test_a_class_to_idx_counts_if_only_one_set_has_it(caplog):
    train = labeled([0], "abc", class_to_idx={"a": 2, "b": 0, "c": 1})
    assert validated(train, labeled([0, 1], "bc")) == [0, 1] and not caplog.text


@pytest.mark.parametrize("labels", [[[0, 1, 0], [0, 1, 1]], [0.0, 1.0]])
def test_flags_and_floats_are_no_class_numbers(labels, caplog):
    sets = (labeled(map(torch.tensor, labels), names) for names in ("abc", "bc"))
    assert validated(*sets) == labels and "not class indices" in caplog.text


def test_the_evidence_about_a_subset_comes_from_the_whole_set():
    train = Subset(labeled([0], "abcd"), [0])
    assert validated(train, Subset(labeled([0, 1, 2], "acd"), [2, 1])) == [3, 2]
    assert validated(train, Subset(labeled([0, 2, 3], "acd"), [1])) == [2]


def test_a_target_transform_keeps_the_labels(caplog):
    validation = labeled([0, 1, 2], "abd", stated=True, target_transform=int)
    assert validated(labeled([0], "abcd", stated=True), validation) == [0, 1, 2]
    assert re.search("target_transform .* must.*class_to_idx", caplog.text)


@pytest.mark.parametrize("theirs", ["ade", "abcde"])
def test_a_class_without_an_output_is_refused(theirs):
    validation = labeled(range(len(theirs)), theirs, stated=True)
    with pytest.raises(UserError, match="validation set contains the classes e, which"):
        validated(labeled([0], "abcd", stated=True), validation)


def test_a_distributed_sampler_that_also_selects_gets_a_warning(caplog):
    assert samples_of(sampler=distributed(num_samples=2)) == [*range(20)]
    assert "selects only 8. To use only part" in caplog.text


def test_a_collate_fn_may_name_and_order_the_tensors():
    def collate(items):
        inputs, targets = torch_data.default_collate(items)
        return {"y": targets, "x": inputs}

    assert samples_of(collate_fn=collate) == [*range(20)]


def test_a_collate_fn_that_adds_a_tensor_gets_a_warning_and_one_that_swaps_is_refused(caplog):
    rows = Items(*({"noisy": torch.ones(2), "labels": torch.zeros(2)} for _ in range(4)))

    def opened(changes):
        def collate(items):
            batch = torch_data.default_collate(items)
            return batch | changes(batch)

        return TorchData(DataLoader(rows, 2, collate_fn=collate), rows)

    assert opened(lambda batch: {}).train_size == 4 and not caplog.text
    assert opened(lambda batch: {"lengths": torch.ones(4)}).train_size == 4
    assert "adds tensors that are not passed to the model" in caplog.text
    with pytest.raises(UserError, match="collate_fn"):
        opened(lambda batch: {"noisy": batch["labels"], "labels": batch["noisy"]})


def test_data_sets_without_items_by_index():
    for given in (Stream(), DataLoader(Stream()), 3, iter([])):
        with pytest.raises(UserError, match=r"the train set \(.*\) does not support indexing"):
            TorchData(given, Items(PAIR), classes=range(2))
    with pytest.raises(DataError, match=r"the validation set is empty\. It must contain"):
        TorchData(Items(PAIR), Items(), classes=range(2))


@pytest.mark.parametrize(
    ("item", "message"),
    [
        (torch.zeros(2), r"item 1 of the train set is a Tensor, but .* \(input, target\) pair"),
        ((1, 2, 3), "item 1 of the train set is a tuple, but each item must be"),
        ((Image.new("L", (2, 2)), 0), r"must be tensors, .*add ToTensor\(\) to the transform"),
        (("text", 0), "items of the train set .* must be tensors, arrays or numbers"),
        (
            (torch.zeros(3), 0),
            r"\(stack expects each tensor to be eq.* numbers of the same shape",
        ),
        (
            (torch.zeros(2), 10),
            r"item 1 .* has target 10, .* range 0\.\.9\. List all classes",
        ),
        ((torch.zeros(2), -1), r"has target -1, which is outside the range 0\.\.9"),
    ],
)
def test_items_that_are_refused(item, message):
    data = made(PAIR, item)
    with pytest.raises(DataError, match=message):
        data.train_batch(np.arange(2), seed=0, epoch=0)


NET = """
import torch
from torch import nn
from torch.utils.data import Dataset
from arignote import Model, TorchData


class Noisy(Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        return torch.full((4,), index / 40) + torch.rand(4) / 10, index % 2


class Net(Model):
    def data(self):
        return TorchData(Noisy(), Noisy(), classes=["even", "odd"])

    def build(self):
        return nn.Linear(4, len(self.dataset.classes))
"""


def test_a_run_on_it_goes_on_exactly_where_it_was_stopped(train, tmp_path):
    (tmp_path / "net.py").write_text(NET)
    settings = {"run.model": f"{tmp_path / 'net.py'}:Net", "train.epochs": 2}
    settings["train.batch_size"] = 10
    whole = train(1, settings, folder="whole")
    train(1, settings, folder="parts", stop_at=6)
    assert train(1, settings, folder="parts", resume=True).sha == whole.sha


def test_targets_of_a_regression():
    pair = (np.zeros(2), np.array([0.5, 1.5]))
    data = TorchData([pair], [pair])
    targets = data.train_batch(np.array([0]), seed=0, epoch=0).targets
    assert (data.classes, targets.dtype, targets.tolist()) == ((), torch.float32, [[0.5, 1.5]])
