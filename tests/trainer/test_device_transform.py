"""Images that the device normalizes get the same bits as from loaders."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from arignote.base.errors import UserError
from arignote.data.base import Batch
from arignote.trainer.feed import DeviceTransform

CPU = torch.device("cpu")


def test_types_and_memory_formats() -> None:
    statistics = torch.ones(3, 1, 1), torch.ones(3, 1, 1)
    batch = Batch(torch.ones(5, 7, 4, 3, dtype=torch.uint8), torch.arange(5))
    for last in (False, True):
        inputs, targets = DeviceTransform(CPU, last, last, statistics)(batch)
        form = torch.channels_last if last else torch.contiguous_format
        assert inputs.is_contiguous(memory_format=form)
        assert inputs.dtype == (torch.float64 if last else torch.float32)
        assert targets.dtype == torch.int64
    tokens = torch.arange(10).reshape(5, 2)
    assert DeviceTransform(CPU, False, True)(Batch(tokens, tokens)).inputs is tokens


def test_the_same_run_also_if_resumed_in_the_middle(train: Any) -> None:
    given = {"run.model": "digits-cnn", "train.epochs": 1, "train.batch_size": 4}
    given |= {"schedule.scaling": "none", "train.augment": "crop+mirror"}
    given |= {"run.data": "synthetic:3x12x12,10,train=29,validation=7"}
    usual = train(1, given, folder="usual")
    given |= {"loading.normalize": "device", "loading.loaders": 2}
    assert train(1, given, folder="parts", stop_at=4).summary["status"] == "stopped"
    resumed = train(1, given, folder="parts", resume=True)
    assert resumed.summary["loading"]["loaders"] == 2
    assert resumed.sha == usual.sha
    assert resumed.summary["metrics"] == usual.summary["metrics"]


def test_only_images_are_normalized_on_the_device(train: Any, tmp_path: Any) -> None:
    (tmp_path / "text.txt").write_text("to be or not to be " * 99)
    given = {"run.model": "char-lstm", "run.data": f"text:{tmp_path / 'text.txt'}"}
    with pytest.raises(UserError, match=r"loading.normalize=device works only with .* image"):
        train(1, given | {"loading.normalize": "device"}, folder="text")
