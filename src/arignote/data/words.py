"""Word-level tokenization for text classification, with a vocabulary of the most frequent words."""

from __future__ import annotations

import re
import unicodedata
from array import array
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import chain
from typing import Annotated

import numpy as np
import numpy.typing as npt
from pydantic import Field

from arignote.data.base import ArrayDataset, Arrays, ReaderOptions, Split
from arignote.data.documents import Encoding
from arignote.data.labels import Labels
from arignote.data.sharding import Indices

PADDING, UNKNOWN = 0, 1
"""The token IDs for padding and for out-of-vocabulary words."""
NAMES = ("<padding>", "<unknown>")
"""The special tokens, which are the first two entries of every vocabulary."""
_PLAIN_WORD = re.compile(r"\w+(?:'\w+)*")
_IDEOGRAPHS = (
    "\u3005-\u3007\u3041-\u3096\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\U00020000-\U0003ffff"
)
"""Chinese characters and hiragana. They have no word separators, so each counts as a word."""
_VARIANT_FORMS = re.compile("[\ufb00-\ufb06\uff00-\uffef]+")
"""Matches ligatures, and full-width and half-width characters."""
_TYPOGRAPHY = str.maketrans("\u2019\u02bc", "''", "\u00ad\u2060\ufeff")
"""Normalizes typographic apostrophes, and removes invisible characters within words."""


class WordOptions(ReaderOptions):
    """Dataset options for tokenization: vocabulary size, sequence length and encoding."""

    vocabulary: Annotated[int, Field(ge=3, le=10**7)] = 10_000
    """The vocabulary size. The most frequent words are kept."""
    length: Annotated[int, Field(ge=1, le=10**6)] = 200
    """The sequence length in words. Longer texts are truncated."""
    encoding: Encoding = ""
    """The encoding of the text files, such as cp1251. Default: UTF-8."""


@cache
def _word() -> re.Pattern[str]:
    # Unicode counts combining marks and joiners as word characters, but Python's `\w` does not.
    characters = map(chr, chain(range(0x20000), range(0xE0100, 0xE01F0)))
    marks = "".join(c for c in characters if unicodedata.category(c)[0] == "M") + "\u200c\u200d"
    letter = rf"[^\W{_IDEOGRAPHS}]"
    run = f"{letter}+(?:[{marks}]+{letter}*)*"
    return re.compile(f"[{_IDEOGRAPHS}]|{run}(?:'{run})*")


def split_words(text: str, reader: int = 2) -> list[str]:
    """Return the words of a text, normalized and in lower case. They may contain apostrophes."""
    if reader == 1 or text.isascii():
        return _PLAIN_WORD.findall(text.lower())
    text = _VARIANT_FORMS.sub(lambda found: unicodedata.normalize("NFKC", found[0]), text)
    return _word().findall(unicodedata.normalize("NFC", text.translate(_TYPOGRAPHY).lower()))


def word_numbers(vocabulary: Sequence[str]) -> dict[str, int]:
    """Map each word to its index in the vocabulary."""
    return {word: number for number, word in enumerate(vocabulary)}


def encode_words(
    text: str, numbers: Mapping[str, int], length: int, reader: int = 2
) -> npt.NDArray[np.int32]:
    """Convert `text` to an array of word IDs, truncated or padded to `length`."""
    encoded = np.full(length, PADDING, np.int32)
    words = split_words(text, reader)[:length]
    encoded[: len(words)] = [numbers.get(word, UNKNOWN) for word in words]
    return encoded


class LabeledTexts(ArrayDataset):
    """A text classification dataset whose samples are fixed-length sequences of word IDs.

    The vocabulary consists of the special tokens in `NAMES` and the most frequent training words,
    up to `vocabulary` entries in total. Ties are broken alphabetically.
    """

    sample_name = "texts"
    input_type = np.int64

    def __init__(
        self,
        texts: Mapping[Split, Iterable[str]],
        labels: Mapping[Split, Labels],
        classes: tuple[str, ...],
        options: WordOptions,
    ) -> None:
        """Build the vocabulary from the training texts, and then tokenize both splits."""
        self._labels, self.classes, self.sample_shape = labels, classes, (options.length,)
        self.train_size, self.validation_size = len(labels["train"]), len(labels["validation"])
        counts = Counter(
            chain.from_iterable(split_words(t, options.reader) for t in texts["train"])
        )
        frequent = sorted(counts, key=lambda word: (-counts[word], word))
        self.vocabulary = (*NAMES, *frequent[: options.vocabulary - len(NAMES)])
        numbers = word_numbers(self.vocabulary)
        # Store the IDs without padding, so that they take less memory than the texts.
        self._words = {split: array("H" if len(numbers) <= 2**16 else "I") for split in texts}
        self._starts = {split: array("q", [0]) for split in texts}
        for split, words in self._words.items():
            for text in texts[split]:
                first = split_words(text, options.reader)[: options.length]
                words.extend([numbers.get(word, UNKNOWN) for word in first])
                self._starts[split].append(len(words))

    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        words, starts = self._words[split], self._starts[split]
        out.inputs[:] = PADDING
        for row, index in zip(out.inputs, indices.tolist(), strict=True):
            row[: starts[index + 1] - starts[index]] = words[starts[index] : starts[index + 1]]
        out.targets[:] = self._labels[split][indices]
