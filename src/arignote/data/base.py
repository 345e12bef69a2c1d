"""The dataset interface of `arignote train`, and the types that represent a batch.

A dataset returns a batch for given sample indices and knows nothing about workers. `data.sharding`
decides which indices each worker requests, and in which order. All randomness in a sample, such as
its crop, is a function of (seed, epoch, index), so it depends on neither the worker nor the batch.

Users implement `Dataset`, which returns torch tensors. The built-in datasets extend `ArrayDataset`
and write their batches into NumPy arrays, so that loader processes do not need to import torch.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple

import numpy as np
import numpy.typing as npt
from pydantic import Field

from arignote.base.errors import DataError, UserError
from arignote.base.files import user_path
from arignote.config.augment_options import NONE
from arignote.config.data_spec import parse_data_spec, with_option
from arignote.config.registry import DATA, MODELS
from arignote.config.spec import Options, Spec, parse_options, parse_spec
from arignote.data.reading import Reading
from arignote.data.sharding import Indices

if TYPE_CHECKING:
    import torch

    from arignote.config.settings import Settings

type Split = Literal["train", "validation"]


class ReaderOptions(Options):
    """Adds the `reader` option, which selects the version of a dataset's file parsing logic."""

    reader: Annotated[int, Field(ge=1, le=2)] = 2
    """Version 1 reads files as Arignote 0.1 did. Runs that started with it keep using it."""


class Batch(NamedTuple):
    """The inputs and targets of N samples, as passed to a model's `loss` method."""

    inputs: torch.Tensor
    """Shape (N, *sample_shape): float32 values, or int64 tokens if the dataset has a `vocabulary`.
    For dict samples, this is a dict of such tensors, and `**batch` also includes `labels`.
    """
    targets: torch.Tensor
    """int64 indices into `classes`: (N,), or (N, T) where each of T tokens has a target. With
    `train.mix`, training targets are float32 class probabilities (N, classes)."""


class DictBatch(Batch):
    """A batch of named inputs that can be unpacked into a Hugging Face model: `module(**batch)`."""

    inputs: Any

    def keys(self) -> list[str]:
        """Return the input names, plus "labels" if the batch has labels."""
        return [*self.inputs, *(["labels"] if self.targets.shape[1:] != (0,) else [])]

    def items(self) -> list[tuple[str, torch.Tensor]]:
        """Return the batch's (name, tensor) pairs."""
        return [(key, self[key]) for key in self.keys()]

    def __getitem__(self, key: Any) -> Any:
        if not isinstance(key, str):
            return super().__getitem__(key)
        return self.targets if key == "labels" else self.inputs[key]


def as_batch(batch: Any) -> Batch:
    """Convert an (inputs, targets) pair or a dict to a `Batch`; missing labels become empty."""
    if not isinstance(batch, Mapping):
        inputs, targets = batch
        is_dict = isinstance(inputs, Mapping)
        return DictBatch(dict(inputs), targets) if is_dict else Batch(inputs, targets)  # type: ignore[arg-type]
    inputs = dict(batch)
    name = "labels" if "labels" in inputs else "label"
    first = next(iter(inputs.values()))
    return DictBatch(inputs, inputs.pop(name, first.new_empty(len(first), 0)))  # type: ignore[arg-type]


def tensors_in(inputs: Any) -> list[torch.Tensor]:
    """Return the tensors in nested dicts, lists and tuples."""
    if isinstance(inputs, Mapping | list | tuple):
        parts = inputs.values() if isinstance(inputs, Mapping) else inputs
        return [tensor for part in parts for tensor in tensors_in(part)]
    return [inputs] if hasattr(inputs, "requires_grad") else []


def map_batch(function: Callable[..., torch.Tensor], *batches: Batch) -> Batch:
    """Apply `function` to the corresponding tensors of `batches`, and return a new batch."""
    inputs: list[Any] = [batch.inputs for batch in batches]
    targets = function(*(batch.targets for batch in batches))
    if isinstance(batches[0], DictBatch):
        named: Any = {key: function(*(each[key] for each in inputs)) for key in inputs[0]}
        return DictBatch(named, targets)
    return Batch(function(*inputs), targets)


class Dataset(ABC):
    """Base class for a dataset with a training split and a validation split of labeled samples."""

    sample_name: str = "images"
    """The noun for the samples in throughput figures, as in "images/s"."""
    reads_samples: bool = False
    """Whether each sample is read from storage when it is needed; loader processes read ahead."""
    classes: tuple[str, ...]
    """Class names; a target is an index into them."""
    sample_shape: tuple[int, ...]
    """Shape of one sample without the batch axis: (C, H, W), channels first, or (T,) tokens."""
    vocabulary: tuple[str, ...] = ()
    """The text of each token, or empty if the inputs are not tokens. For a language model, the
    targets are tokens too, so `classes` is the same tuple.
    """
    train_size: int
    """The number of samples in the training set."""
    validation_size: int
    """The number of samples in the validation set."""
    mean: tuple[float, ...] = ()
    """Per-channel mean of the images, on a scale of 0 to 255, or empty if unknown."""
    deviation: tuple[float, ...] = ()
    """Per-channel standard deviation, on the same scale as `mean`."""
    reading: Reading = Reading()
    """Details of how the data was read, for the dataset summary that every run prints."""
    open_seconds: float = 0.0
    """How long `open_data` took. Loader processes get extra time, since they reopen the dataset."""

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Dataset:
        """Open the dataset described by `spec`, a parsed `--data` value such as `idx:DIR`.

        Raises:
            DataError: the data is missing, empty or corrupted, or has invalid labels or shapes.
            UserError: the spec has an argument or option that this dataset does not have.
        """
        raise NotImplementedError(
            f"{cls.__name__} must implement the class method open(spec, *, augment)"
        )

    @abstractmethod
    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        """Return the training samples at `indices`, augmented based on (seed, epoch, index).

        `indices` is never empty. The caller may modify the returned tensors in place.
        """

    @abstractmethod
    def validation_batch(self, indices: Indices) -> Batch:
        """Return the validation samples at `indices` (at least one), without augmentation."""


class Arrays(NamedTuple):
    """The inputs and targets of a batch of N samples, as NumPy arrays."""

    inputs: npt.NDArray[Any]
    """(N, *sample_shape), of the dataset's `input_type`."""
    targets: npt.NDArray[Any]
    """(N, *target_shape) int64, or (N, classes) float32 for mixed samples."""


class ArrayDataset(Dataset):
    """Base class for the built-in datasets, which load batches into NumPy arrays."""

    input_type: ClassVar[type[np.float32] | type[np.int64]] = np.float32
    """The dtype of the inputs: float32 for numeric values, or int64 for tokens."""
    target_shape: tuple[int, ...] = ()
    """Shape of a sample's target: () for a class, (T,) for T tokens."""
    form: ClassVar[str]
    """The syntax of the `--data` value, with options in brackets: `text:FILE[,length=64]`."""
    options_type: ClassVar[type[Options]] = Options
    """The class that defines and validates the dataset's options."""

    @classmethod
    def parse(cls, spec: Spec) -> tuple[tuple[str, ...], Any]:
        """Validate a `--data` specification and return its arguments and options. Reads no files.

        Raises:
            UserError: the number of arguments is wrong, or an option is unknown or out of range.
        """
        expected = len(parse_spec(cls.form.partition("[")[0]).arguments)
        if len(spec.arguments) != expected:
            got = ", ".join(map(repr, spec.arguments)) or "none"
            raise UserError(
                f"dataset {spec.name} takes {expected} argument{'' if expected == 1 else 's'}, but "
                f"got {got}. The format is {cls.form}"
            )
        options = Spec(spec.name, (), spec.options)
        arguments = tuple(map(user_path, spec.arguments))
        return arguments, parse_options(cls.options_type, options, f"dataset {spec.name}")

    @classmethod
    def parse_folder(cls, spec: Spec) -> tuple[Path, Any]:
        """Parse a `--data` specification whose only argument is an existing directory.

        Raises:
            UserError: `parse` rejects the specification.
            DataError: there is no such directory.
        """
        (argument,), options = cls.parse(spec)
        folder = Path(argument)
        if not folder.is_dir():
            what = "is not a directory" if folder.exists() else "does not exist"
            raise DataError(
                f"{folder} {what}. Specify the dataset directory in the format {cls.form}"
            )
        return folder, options

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Quickly validate the dataset's options and files before any worker starts.

        By default, this opens the dataset. Subclasses that are slow to open only look for their
        files.

        Returns:
            The dataset's `sample_name`, or "" if it is unknown until the dataset is opened.

        Raises:
            UserError: the options or the files are invalid.
        """
        return cls.open(spec, augment=augment).sample_name

    @abstractmethod
    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        """Load the samples of `split` at `indices` into the preallocated arrays `out`.

        Only training samples are augmented, with randomness seeded by (seed, epoch, index).

        Raises:
            DataError: a sample cannot be read.
        """

    def new_arrays(self, count: int, split: Split = "train") -> Arrays:
        """Allocate uninitialized input and target arrays for `count` samples of `split`."""
        return Arrays(
            np.empty((count, *self.sample_shape), self.input_type),
            np.empty((count, *self.target_shape), np.int64),
        )

    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        return self._batch("train", indices, seed=seed, epoch=epoch)

    def validation_batch(self, indices: Indices) -> Batch:
        return self._batch("validation", indices, seed=0, epoch=0)

    def _batch(self, split: Split, indices: Indices, *, seed: int, epoch: int) -> Batch:
        import torch

        out = self.new_arrays(len(indices), split)
        self.load(split, indices, out, seed=seed, epoch=epoch)
        return Batch(torch.from_numpy(out.inputs), torch.from_numpy(out.targets))


def refuse_augmentation(augment: str, name: str) -> None:
    """Reject image augmentation for the dataset `name`, which does not contain images.

    Raises:
        UserError: `augment` is not `none`.
    """
    if augment != NONE:
        raise UserError(
            f"got train.augment={augment!r}, but dataset {name} contains no images to augment. Set "
            "train.augment=none for this dataset."
        )


def data_of(settings: Settings) -> str:
    """Return the run's dataset specification.

    For user-defined models, the `channels` option defaults to `stored`.
    """
    data = settings.run.data
    # A user-defined model may expect the axes of an array in the order in which it is stored.
    is_own = data and settings.run.model not in MODELS
    return with_option(data, "channels", "stored") if is_own else data


def open_data(text: str, augment: str) -> Dataset:
    """Open the dataset described by a `--data` value such as `idx:/data/mnist`.

    Raises:
        UserError: the spec, its name or one of its options is not known.
        DataError: the data is missing, empty or corrupted, or has invalid labels or shapes.
    """
    spec, begun = parse_data_spec(text), time.monotonic()
    dataset: Dataset = DATA.load(spec.name).open(spec, augment=augment)
    dataset.open_seconds = time.monotonic() - begun
    # Compute image statistics now instead of at the first batch, to detect bad images early.
    getattr(dataset, "statistics", None)
    return dataset
