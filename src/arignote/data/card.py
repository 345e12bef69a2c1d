"""Dataset metadata stored in checkpoints, so that a model can be used without its training data."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
import torch

from arignote.data.base import Batch, Dataset, as_batch, tensors_in
from arignote.data.sharding import Indices


@dataclass(frozen=True)
class DataCard:
    """Dataset metadata (classes, input shape, normalization) saved with a PyTorch checkpoint."""

    classes: tuple[str, ...]
    sample_shape: tuple[int, ...]
    """Shape of a sample, without the batch axis: (C, H, W), or (T,) tokens."""
    dtype: str
    """The name of the inputs' torch dtype, such as `float32`."""
    vocabulary: tuple[str, ...]
    """The text of each token, or empty if the inputs are not tokens."""
    mean: tuple[float, ...]
    """Per-channel mean on a scale of 0 to 255, or empty if unknown."""
    deviation: tuple[float, ...]
    pixel_levels: tuple[float, ...] = ()
    """The black and white levels of high-bit-depth images, or empty if there were none."""

    @classmethod
    def of(cls, dataset: Dataset) -> DataCard:
        """Collect the metadata of `dataset`, loading one sample to find the input shape and dtype.

        Attributes that a user-defined dataset does not have, such as `classes`, are left empty.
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
        """Create a `DataCard` from the dict that `as_dict` returned."""
        lists: dict[str, Any] = {k: tuple(v) for k, v in saved.items() if k != "dtype"}
        return cls(dtype=saved["dtype"], **lists)

    def as_dict(self) -> dict[str, Any]:
        """Return the metadata as a dict of plain values, for saving in a checkpoint."""
        return asdict(self)

    @property
    def is_language(self) -> bool:
        """Whether the dataset is for language modeling, where the targets are tokens too."""
        return bool(self.vocabulary) and self.vocabulary == self.classes

    @property
    def torch_dtype(self) -> torch.dtype:
        """The dtype of the inputs."""
        dtype: torch.dtype = getattr(torch, self.dtype)
        return dtype


class AbsentData(Dataset):
    """A placeholder dataset with only metadata, used to build a model from a checkpoint."""

    train_size = validation_size = 0

    def __init__(self, card: DataCard) -> None:
        self.classes, self.sample_shape = card.classes, card.sample_shape
        self.vocabulary = card.vocabulary
        self.mean, self.deviation = card.mean, card.deviation

    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        raise NotImplementedError("the dataset is not loaded")

    def validation_batch(self, indices: Indices) -> Batch:
        raise NotImplementedError("the dataset is not loaded")
