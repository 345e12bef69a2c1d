"""Find and read the NumPy arrays of a dataset, stored as .npy files or in an .npz archive."""

from __future__ import annotations

import zipfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from arignote.base.errors import DataError
from arignote.data.base import Split
from arignote.data.folders import SPLIT_NAMES, is_litter, name_words

_ROLES = {
    "x": ("x", "images", "image", "imgs", "data", "features", "inputs", "samples"),
    "y": ("y", "labels", "label", "targets", "target"),
}
_EXPECTED = "x_train.npy, y_train.npy, x_test.npy (or x_val.npy), y_test.npy (or y_val.npy)"


class ArrayFiles:
    """Locates and reads the sample (`x`) and label (`y`) arrays of each dataset split.

    Raises:
        DataError: `path` is neither a directory nor an .npz file.
    """

    def __init__(self, path: Path, reader: int = 2) -> None:
        self._reader = reader
        files = sorted(p for p in path.iterdir() if not is_litter(p.name)) if path.is_dir() else []
        self._names = [file.name for file in files if file.suffix.lower() == ".npy"]
        archives = [file for file in files if file.suffix.lower() == ".npz"]
        self.path = archives[0] if len(archives) == 1 and not self._names else path
        self.folder = path if path.is_dir() else path.parent
        if not self.path.is_dir():
            if not self.path.is_file() or not zipfile.is_zipfile(self.path):
                what = (
                    "is neither a directory nor an .npz file" if path.exists() else "does not exist"
                )
                raise DataError(f"{self.path} {what}. Pass a directory that contains {_EXPECTED}.")
            with zipfile.ZipFile(self.path) as archive:
                self._names = archive.namelist()

    def find(self, split: Split) -> tuple[str, str]:
        """Return the file names of a split's sample array and label array.

        Raises:
            DataError: an array is missing, or several files match.
        """
        if self._reader == 1:
            word = "train" if split == "train" else "val" if "x_val.npy" in self._names else "test"
            return f"x_{word}.npy", f"y_{word}.npy"
        # Some datasets have both val and test, and then test often has no labels.
        kinds = ("train",) if split == "train" else ("validation", "test")
        kind = next((kind for kind in kinds if self._fitting("x", kind)), kinds[-1])
        return self._only("x", kind), self._only("y", kind)

    def _fitting(self, role: str, kind: str) -> list[str]:
        spellings = {a + b for a in _ROLES[role] for b in SPLIT_NAMES[kind]}
        spellings |= {b + a for a in _ROLES[role] for b in SPLIT_NAMES[kind]}
        return [name for name in self._names if "".join(name_words(name)[:-1]) in spellings]

    def _only(self, role: str, kind: str) -> str:
        found, usual = self._fitting(role, kind), f"{role}_{SPLIT_NAMES[kind][0]}.npy"
        if not found:
            has = f" Found: {', '.join(self._names[:8])}" if self._names else ""
            raise DataError(f"{self.path} does not contain {usual}. Expected {_EXPECTED}.{has}")
        if len(found) > 1 and usual not in found:
            raise DataError(
                f"{self.path} contains {' and '.join(found)}, so it is unclear which file to use. "
                f"Rename one of them to {usual}"
            )
        return usual if usual in found else found[0]

    def read(self, name: str) -> npt.NDArray[Any]:
        """Memory-map an .npy file, or load an array from the .npz archive, without unpickling.

        Raises:
            DataError: the file is not a valid array, or the array is empty.
        """
        path = self.path / name
        try:
            if self.path.is_dir():
                # Use a plain array, because slicing an np.memmap runs Python code every time.
                array = np.asarray(np.lib.format.open_memmap(path, mode="r"))
            else:
                with zipfile.ZipFile(self.path) as archive, archive.open(name) as member:
                    array = np.lib.format.read_array(member, allow_pickle=False)
        except (OSError, ValueError, EOFError, KeyError, zipfile.BadZipFile, zlib.error) as error:
            reason = str(error).partition("\n")[0]
            cure = (
                ", after converting it with astype(str) or astype(float)"
                if "bject" in reason
                else ""
            )
            raise DataError(
                f"{path} is not a complete .npy array of numbers or strings ({reason}). Save it "
                f"again with numpy.save(){cure}."
            ) from None
        if not array.size or not array.ndim:
            raise DataError(f"{path} has shape {array.shape}, but must contain at least one sample")
        return array

    def one_hot_width(self, name: str) -> int:
        """Return the number of classes if the label array `name` is one-hot, and 0 otherwise."""
        shape = self.read(name).shape
        return shape[1] if len(shape) == 2 and min(shape) > 1 else 0

    def read_labeled(self, names: tuple[str, str]) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
        """Return the samples (N, ...) and labels (N,), converting one-hot rows to indices.

        Raises:
            DataError: an array is missing, or the labels are invalid or do not match the samples.
        """
        samples, labels = map(self.read, names)
        if labels.shape == (1, len(samples)):
            labels = labels[0]  # MATLAB stores vectors as rows.
        if len(samples) != len(labels):
            raise DataError(
                f"{self.path / names[0]} contains {len(samples)} samples, but {names[1]} contains "
                f"{len(labels)} labels. There must be one label per sample."
            )
        if labels.size == len(labels) and labels.dtype.kind in "biufSU":
            return samples, np.array(labels).reshape(-1)
        if labels.ndim != 2 or labels.dtype.kind not in "biuf":
            raise DataError(
                f"{self.path / names[1]} contains {labels.dtype} values of shape {labels.shape}, "
                "but labels must be integers or class names of shape (N,), or one-hot rows"
            )
        is_one_hot = ((labels == 1).sum(axis=1) == 1) & ((labels != 0).sum(axis=1) == 1)
        if not is_one_hot.all():
            raise DataError(
                f"{self.path / names[1]}, sample {np.argmin(is_one_hot)}: the label is not "
                "one-hot. Save a single class per sample, for example with labels.argmax(axis=1)."
            )
        return samples, labels.argmax(axis=1)
