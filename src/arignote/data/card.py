"""What a checkpoint stores about its data set, so that the model can be used without the data."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
import torch

from arignote.data.base import Batch, Dataset, as_batch, tensors_in
from arignote.data.sharding import Indices


@dataclass(frozen=True)
class DataCard:
    """Part of every checkpoint of a PyTorch model."""

    classes: tuple[str, ...]
    sample_shape: tuple[int, ...]
    """Shape of a sample, without the batch axis: (C, H, W), or (T,) tokens."""
    dtype: str
    """The inputs' dtype, as torch names it: `float32`."""
    vocabulary: tuple[str, ...]
    """What the tokens stand for; empty where inputs are numbers."""
    mean: tuple[float, ...]
    """Mean of each channel, in pixel values 0..255; empty: unknown."""
    deviation: tuple[float, ...]
    pixel_levels: tuple[float, ...] = ()
    """Black and white in image files with more than 256 levels; empty if there were none."""

    @classmethod
    def of(cls, dataset: Dataset) -> DataCard:
        """The card of `dataset`; looks at one of its samples.

        What a user's own data set does not have (classes of a regression, say) is empty.
        """
        batch = as_batch(dataset.train_batch(np.zeros(1, np.int64), seed=0, epoch=0))
        sample = tensors_in(batch.inputs)[0]
        return cls(
            classes=tuple(map(str, getattr(dataset, "classes", ()))),
            sample_shape=tuple(sample.shape[1:]),
            dtype=str(sample.dtype).removeprefix("torch."),
            vocabulary=tuple(map(str, getattr(dataset, "vocabulary", ()))),
            mean=tuple(map(float, getattr(dataset, "mean", ()))),
            deviation=tuple(map(float, getattr(dataset, "deviation", ()))),
            pixel_levels=tuple(map(float, getattr(dataset, "pixel_levels", ()))),
        )

    @classmethod
    def load(cls, saved: dict[str, Any]) -> DataCard:
        """The inverse of `as_dict`."""
        lists: dict[str, Any] = {k: tuple(v) for k, v in saved.items() if k != "dtype"}
        return cls(dtype=saved["dtype"], **lists)

    def as_dict(self) -> dict[str, Any]:
        """Plain values, as a checkpoint takes them."""
        return asdict(self)

    @property
    def is_language(self) -> bool:
        """Whether targets are tokens too."""
        return bool(self.vocabulary) and self.vocabulary == self.classes

    @property
    def torch_dtype(self) -> torch.dtype:
        """The dtype of the inputs."""
        dtype: torch.dtype = getattr(torch, self.dtype)
        return dtype


class AbsentData(Dataset):
    """Replaces the data set of a card when its model is built: the same attributes, no samples."""

    train_size = validation_size = 0

    def __init__(self, card: DataCard) -> None:
        self.classes, self.sample_shape = card.classes, card.sample_shape
        self.vocabulary = card.vocabulary
        self.mean, self.deviation = card.mean, card.deviation

    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        raise NotImplementedError("the dataset is not loaded")

    def validation_batch(self, indices: Indices) -> Batch:
        raise NotImplementedError("the dataset is not loaded")
