"""Folders of text files, with one folder for each class."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from arignote.config.spec import Spec
from arignote.data.base import refuse_augmentation
from arignote.data.imagefolder import find_classes, list_labeled
from arignote.data.text import read_document
from arignote.data.words import LabeledTexts, WordOptions

_SUFFIXES = (".txt",)
_UNLABELED = ("unsup",)
"""The IMDb data set keeps reviews without a label in train/unsup."""


class TextFolder(LabeledTexts):
    """`textfolder:DIR`: samples (length,) of word numbers, from DIR/train/CLASS/*.txt.

    Validation texts are in DIR/val, DIR/validation or DIR/test, the first of these that exists.
    """

    form = "textfolder:DIR[,vocabulary=10000][,length=200]"
    options_type = WordOptions

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Like `ArrayDataset.check`, but only list the classes, not their texts."""
        find_classes(cls.parse_folder(spec)[0], _SUFFIXES, _UNLABELED)
        refuse_augmentation(augment, "textfolder")
        return cls.sample_name

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> TextFolder:
        folder, options = cls.parse_folder(spec)
        refuse_augmentation(augment, "textfolder")
        paths, labels, classes = list_labeled(folder, _SUFFIXES, _UNLABELED)
        texts = {split: _Texts(each) for split, each in paths.items()}
        return cls(texts, labels, classes, vocabulary=options.vocabulary, length=options.length)


class _Texts:
    """The texts in some files. Each loop reads them again, so they need not fit into memory."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = paths

    def __iter__(self) -> Iterator[str]:
        return (read_document(Path(path)) for path in self._paths)
