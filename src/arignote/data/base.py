"""The contract of a data set: sizes, class names, and a batch for given sample indices.

A data set knows nothing of workers: which indices a worker asks for, and in which order, is
decided by `data.sharding`. All randomness of a sample (its crop, say) is a function of
(seed, epoch, index), so it depends neither on the worker nor on the batch.

`Dataset` is what users implement, with torch tensors. Ours are `ArrayDataset`s: they write their
batches into NumPy arrays, so that loader processes need not import torch.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, TypeAlias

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

Split: TypeAlias = Literal["train", "validation"]


class ReaderOptions(Options):
    """The option of the data sets whose files have been read in more than one way."""

    reader: Annotated[int, Field(ge=1, le=2)] = 2
    """1 reads the files as Arignote 0.1 did; runs that began so keep it."""


class Batch(NamedTuple):
    """What a model's `loss` gets: N samples, the first axis of both tensors."""

    inputs: torch.Tensor
    """(N, *sample_shape): float32 numbers, or int64 tokens where there is a `vocabulary`. If the
    samples are dicts, it is a dict of such tensors, and `**batch` also has the `labels`."""
    targets: torch.Tensor
    """int64 indices into `classes`: (N,), or (N, T) where each of T tokens has a target. With
    `train.mix`, training targets are float32 class probabilities (N, classes)."""


class DictBatch(Batch):
    """A batch of dicts, as Hugging Face models take it: `module(**batch)`."""

    inputs: Any

    def keys(self) -> list[str]:
        """The names of the inputs, and "labels" if there are any."""
        return [*self.inputs, *["labels"] * (self.targets.shape[1:] != (0,))]

    def items(self) -> list[tuple[str, torch.Tensor]]:
        """The tensors with their names."""
        return [(key, self[key]) for key in self.keys()]

    def __getitem__(self, key: Any) -> Any:
        if not isinstance(key, str):
            return super().__getitem__(key)
        return self.targets if key == "labels" else self.inputs[key]


def as_batch(batch: Any) -> Batch:
    """Return what a data set has returned as a `Batch`; a dict without labels has empty targets."""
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
    """Return the batch of `function` of the corresponding tensors of `batches`."""
    inputs: list[Any] = [batch.inputs for batch in batches]
    targets = function(*(batch.targets for batch in batches))
    if isinstance(batches[0], DictBatch):
        named: Any = {key: function(*(each[key] for each in inputs)) for key in inputs[0]}
        return DictBatch(named, targets)
    return Batch(function(*inputs), targets)


class Dataset(ABC):
    """A training set and a validation set of labeled samples."""

    sample_name: str = "images"
    """What its samples are called when their speed is shown."""
    reads_samples: bool = False
    """Whether each sample is read from storage when it is needed; loader processes read ahead."""
    classes: tuple[str, ...]
    """Class names; a target is an index into them."""
    sample_shape: tuple[int, ...]
    """Shape of one sample without the batch axis: (C, H, W), channels first, or (T,) tokens."""
    vocabulary: tuple[str, ...] = ()
    """What each token stands for; empty where inputs are numbers. The targets of a language model
    are tokens too, so there `classes` is the same tuple."""
    train_size: int
    """Samples in the training set."""
    validation_size: int
    """Samples in the validation set."""
    mean: tuple[float, ...] = ()
    """Mean of each channel of images, in pixel values 0..255; empty: unknown."""
    deviation: tuple[float, ...] = ()
    """Standard deviation of each channel, likewise."""
    reading: Reading = Reading()
    """Where the samples came from, for the line that every run prints about its data."""
    open_seconds: float = 0.0
    """How long `open_data` took. The loaders open the data set again, and get extra time for it."""

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Dataset:
        """Open the data set that a spec such as `idx:DIR` names; `augment` is `train.augment`.

        Raises:
            DataError: it is missing, empty, damaged, or its labels or shapes do not fit.
            UserError: the spec has an argument or option that this data set does not have.
        """
        raise NotImplementedError(
            f"{cls.__name__} must implement the class method open(spec, *, augment)"
        )

    @abstractmethod
    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        """Training samples `indices` (N >= 1,), augmented as (seed, epoch, index) decides.

        The caller may change the tensors in place.
        """

    @abstractmethod
    def validation_batch(self, indices: Indices) -> Batch:
        """Validation samples `indices` (N >= 1,), never augmented."""


class Arrays(NamedTuple):
    """A batch of N samples, the first axis of both arrays."""

    inputs: npt.NDArray[Any]
    """(N, *sample_shape), of the data set's `input_type`."""
    targets: npt.NDArray[Any]
    """(N, *target_shape) int64, or (N, classes) float32 for mixed samples."""


class ArrayDataset(Dataset):
    """Base of Arignote's own data sets."""

    input_type: ClassVar[type[np.float32] | type[np.int64]] = np.float32
    """float32 numbers or int64 tokens."""
    target_shape: tuple[int, ...] = ()
    """Shape of a sample's target: () for a class, (T,) for T tokens."""
    form: ClassVar[str]
    """How its spec is written, options in brackets: `text:FILE[,length=64]`."""
    options_type: ClassVar[type[Options]] = Options
    """The options that its spec may have, with their ranges."""

    @classmethod
    def parse(cls, spec: Spec) -> tuple[tuple[str, ...], Any]:
        """The arguments of the spec and its options, an `options_type`. Reads no files.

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
        """Like `parse`, for specs whose only argument is a folder.

        Raises:
            UserError: as `parse`.
            DataError: there is no such folder.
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
        """Find mistakes in the spec and its files within a second, before any worker starts.

        Opens the data set. Where that may take long, a subclass only looks for the files.

        Returns:
            Its `sample_name`; empty where only opening it would tell.

        Raises:
            UserError: as `open`.
        """
        return cls.open(spec, augment=augment).sample_name

    @abstractmethod
    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        """Write samples `indices` (N,) of `split` to `out`, whose arrays hold N samples.

        Only training samples are augmented, as (seed, epoch, index) decides.

        Raises:
            DataError: a sample cannot be read.
        """

    def new_arrays(self, count: int, split: Split = "train") -> Arrays:
        """Uninitialized arrays for `count` samples of `split`."""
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
    """Check that `augment` is none, for data sets called `name` that hold no images.

    Raises:
        UserError: it is not.
    """
    if augment != NONE:
        raise UserError(
            f"got train.augment={augment!r}, but dataset {name} contains no images to augment. Set "
            "train.augment=none for this dataset."
        )


def data_of(settings: Settings) -> str:
    """Return the spec that a run opens."""
    data = settings.run.data
    # A model of the user's own may expect the axes of an array in the order in which it is stored.
    is_own = data and settings.run.model not in MODELS
    return with_option(data, "channels", "stored") if is_own else data


def open_data(text: str, augment: str) -> Dataset:
    """Open the data set that a spec such as `idx:/data/mnist` names.

    Raises:
        UserError: the spec, its name or one of its options is not known.
        DataError: the data is missing, empty, damaged, or its labels or shapes do not fit.
    """
    spec, begun = parse_data_spec(text), time.monotonic()
    dataset: Dataset = DATA.load(spec.name).open(spec, augment=augment)
    dataset.open_seconds = time.monotonic() - begun
    # Compute the statistics of images now and not with the first batch, to find bad images early.
    getattr(dataset, "statistics", None)
    return dataset
