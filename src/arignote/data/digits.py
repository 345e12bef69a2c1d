"""The handwritten digits dataset that ships with scikit-learn: 1,797 images of 8x8 pixels."""

from __future__ import annotations

import gzip
import importlib.util
from pathlib import Path

import numpy as np
import numpy.typing as npt

from arignote.base.errors import UserError
from arignote.config.spec import Spec
from arignote.data.images import ImageDataset
from arignote.data.reading import Reading

_VALIDATION_EVERY = 5


class Digits(ImageDataset):
    """The `digits` dataset: 1,437 training and 360 validation images (1, 8, 8) of digits 0 to 9.

    The split does not depend on the run's seed. The samples are sorted by class, and every fifth
    sample is used for validation.
    """

    form = "digits"

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Digits:
        cls.parse(spec)
        table = _read_table()
        # The values are 0..16.
        images = np.rint(table[:, :-1].reshape(-1, 8, 8, 1) * (255 / 16)).astype(np.uint8)
        labels = table[:, -1].astype(np.int64)
        is_validation = np.zeros(len(images), bool)
        is_validation[np.argsort(labels, kind="stable")[::_VALIDATION_EVERY]] = True
        dataset = cls(
            {"train": images[~is_validation], "validation": images[is_validation]},
            {"train": labels[~is_validation], "validation": labels[is_validation]},
            tuple(map(str, range(10))),
            augment=augment,
        )
        dataset.reading = Reading("scikit-learn's digits", "every fifth sample")
        return dataset


def _read_table() -> npt.NDArray[np.float64]:
    """Read scikit-learn's digits CSV file into an array with 64 pixels and a label in each row.

    The file is read directly, because importing scikit-learn would slow down every worker.

    Raises:
        UserError: scikit-learn is not installed.
    """
    package = importlib.util.find_spec("sklearn")
    folders = package.submodule_search_locations if package is not None else None
    for folder in folders or ():
        file = Path(folder) / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            with gzip.open(file, "rt") as lines:
                return np.loadtxt(lines, delimiter=",")
    raise UserError(
        "the digits dataset requires scikit-learn. Install it with `pip install scikit-learn`."
    )
