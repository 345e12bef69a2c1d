"""Data sets that users wrote, in loaders."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from arignote.base.errors import DataError, ForeignError, LoaderError
from arignote.config.load import resolve
from arignote.config.model_source import find_model
from arignote.data.base import Arrays
from arignote.data.loading.pool import Pool, SampleRequest, ServerProcess

OWN = """
import os
import subprocess
import torch
from torch import nn
from arignote import Batch, DataError, Dataset, Model


class Damaged(DataError):
    pass


class Own(Dataset):
    classes = ("a", "b")
    sample_shape = (3, 4)
    train_size, validation_size = 29, 7

    @classmethod
    def open(cls, spec, *, augment):
        return cls()

    def train_batch(self, indices, *, seed, epoch):
        if 20 in indices:
            raise SystemExit(3)
        if 21 in indices:
            raise Damaged("sample 21 is damaged")
        if 22 in indices:
            raise ValueError("x" * 100_000 + "the end")
        if 23 in indices:
            os.kill(os.getpid(), 9)
        inputs = torch.from_numpy(indices).float()[:, None, None].expand(-1, 3, 4)
        return Batch(inputs, torch.full((len(indices), 2), 0.5))

    def validation_batch(self, indices):
        shape = (len(indices), 1, 4 if 6 not in indices else 1)
        targets = torch.from_numpy(indices) % 2
        return Batch(torch.ones(shape), targets if 5 not in indices else targets.float())


class OwnModel(Model):
    def build(self):
        return nn.Linear(5, 2)

    def data(self):
        # It runs beside the loaders, as another child of their server.
        self.helper = subprocess.Popen(["sleep", "600"])
        return Own()
"""


@pytest.fixture
def pool(tmp_path: Path) -> Iterator[Pool]:
    (tmp_path / "own.py").write_text(OWN)
    given = {"run": {"model": f"{tmp_path / 'own.py'}:OwnModel"}, "loading": {"loaders": 2}}
    settings = resolve([("", given)])
    model: Any = find_model(settings.run.model).load()()
    data = model.data()
    model.helper.kill()
    model.helper.wait()
    pool = Pool(ServerProcess(), settings, data, samples=8, worker=1, own_data=True)
    helpers: list[psutil.Process] = []
    try:
        yield pool
        helpers = [child for child in children(pool) if child.name() == "sleep"]
    finally:
        pool.close()
        for helper in helpers:
            helper.kill()


def children(pool: Pool) -> list[psutil.Process]:
    return psutil.Process(pool._server.pid).children()


def take(pool: Pool, split: Any, *indices: int) -> Arrays:
    pool.release()
    return pool.take(SampleRequest(split, 0, np.array(indices)))


def test_its_batches_and_its_failures(pool: Pool) -> None:
    arrays = take(pool, "train", 3, 4, 5)
    assert arrays.inputs[:, 0, 0].tolist() == [3, 4, 5]
    assert arrays.targets.tolist() == [[0.5, 0.5]] * 3
    # Validation may have other shapes and types than training.
    arrays = take(pool, "validation", 2, 3, 4)
    assert arrays.inputs.shape == (3, 1, 4)
    assert (arrays.targets.tolist(), str(arrays.targets.dtype)) == ([0, 1, 0], "int64")
    next(child for child in children(pool) if child.name() != "sleep").kill()
    assert take(pool, "train", 6, 7).inputs[:, 0, 0].tolist() == [6, 7]
    for index, kind, message in (
        (20, ForeignError, r"(?s)Traceback.*in train_batch.*SystemExit: 3"),
        (21, DataError, r"^sample 21 is damaged$"),
        (22, ForeignError, r"^\.\.\.x{4000}.*the end\s*$"),
    ):
        with pytest.raises(kind, match=message):
            take(pool, "train", index)
    for index, message in (
        (6, r"from Own has inputs of dtype float32 and shape \(1, 1, 1\), but float32 and \(1"),
        (5, r"validation batch from Own has targets of dtype float32 and shape \(1,\), but int64"),
    ):
        with pytest.raises(DataError, match=message):
            take(pool, "validation", index)
    assert take(pool, "train", 1).inputs[0, 0, 0] == 1
    assert pool.restarts == 1
    with pytest.raises(LoaderError, match="loader 0 of worker 1 died 3 times on the same samples"):
        take(pool, "train", 23)


UNVALIDATED = """
import torch
from torch import nn
from arignote import Batch, Dataset, Model


class Unvalidated(Dataset):
    classes = ("a", "b")
    sample_shape = (5,)
    train_size, validation_size = 3, 0

    @classmethod
    def open(cls, spec, *, augment):
        return cls()

    def train_batch(self, indices, *, seed, epoch):
        numbers = torch.from_numpy(indices)
        return Batch(numbers.float()[:, None].expand(-1, 5), numbers % 2)

    def validation_batch(self, indices):
        raise AssertionError("there are no such samples")


class OwnModel(Model):
    def build(self):
        return nn.Linear(5, 2)

    def data(self):
        return Unvalidated()
"""


def test_a_data_set_without_validation(tmp_path: Path) -> None:
    (tmp_path / "unvalidated.py").write_text(UNVALIDATED)
    model = f"{tmp_path / 'unvalidated.py'}:OwnModel"
    settings = resolve([("", {"run": {"model": model}, "loading": {"loaders": 1}})])
    data = find_model(settings.run.model).load()().data()
    with closing(Pool(ServerProcess(), settings, data, samples=2, worker=0, own_data=True)) as pool:
        arrays = take(pool, "train", 2, 1)
        assert arrays.inputs.tolist() == [[2.0] * 5, [1.0] * 5]
        assert arrays.targets.tolist() == [0, 1]
