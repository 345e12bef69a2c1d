"""Texts as sequences of word numbers, with a vocabulary of the most frequent words."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated

import numpy as np
import numpy.typing as npt
from pydantic import Field

from arignote.config.spec import Options
from arignote.data.base import Split
from arignote.data.labels import Labels
from arignote.data.npy import Numbers

PADDING, UNKNOWN = 0, 1
"""Numbers for the end of short texts, and for words that are not in the vocabulary."""
NAMES = ("<padding>", "<unknown>")
"""Their names, the first two entries of every vocabulary."""
_WORD = re.compile(r"\w+(?:'\w+)*")


class WordOptions(Options):
    """How texts become word numbers."""

    vocabulary: Annotated[int, Field(ge=3, le=10**7)] = 10_000
    """The number of words that are known in texts, the most frequent ones."""
    length: Annotated[int, Field(ge=1, le=10**6)] = 200
    """The number of words that are read of each text."""


def split_words(text: str) -> list[str]:
    """The words of `text`, in lower case; an apostrophe inside a word belongs to it."""
    return _WORD.findall(text.lower())


def word_numbers(vocabulary: Sequence[str]) -> dict[str, int]:
    """Map each word to its index in the vocabulary."""
    return {word: number for number, word in enumerate(vocabulary)}


def encode_words(text: str, numbers: Mapping[str, int], length: int) -> npt.NDArray[np.int32]:
    """Numbers (length,) of the first `length` words, followed by `PADDING`."""
    encoded = np.full(length, PADDING, np.int32)
    words = split_words(text)[:length]
    encoded[: len(words)] = [numbers.get(word, UNKNOWN) for word in words]
    return encoded


class LabeledTexts(Numbers):
    """Texts with one label each: samples (length,) of word numbers.

    The vocabulary has the `vocabulary` most frequent words of the training texts, `NAMES` included;
    equally frequent ones in alphabetical order.
    """

    sample_name = "texts"
    input_type = np.int64

    def __init__(
        self,
        texts: Mapping[Split, Iterable[str]],
        labels: Mapping[Split, Labels],
        classes: tuple[str, ...],
        *,
        vocabulary: int,
        length: int,
    ) -> None:
        """Read all texts: the training texts twice, first to count their words."""
        counts = Counter(word for text in texts["train"] for word in split_words(text))
        frequent = sorted(counts, key=lambda word: (-counts[word], word))
        self.vocabulary = (*NAMES, *frequent[: vocabulary - len(NAMES)])
        numbers = word_numbers(self.vocabulary)
        encoded = {
            split: np.stack([encode_words(text, numbers, length) for text in texts[split]])
            for split in texts
        }
        super().__init__(encoded, labels, classes)
