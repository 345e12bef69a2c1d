"""The `text:` dataset, which splits a text file into token sequences for language modeling."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from arignote.base.errors import DataError, UserError
from arignote.config.spec import Spec
from arignote.data.base import ArrayDataset, Arrays, ReaderOptions, Split, refuse_augmentation
from arignote.data.characters import BYTES, Tokens, cleaned
from arignote.data.draws import sample_bits
from arignote.data.reading import Reading
from arignote.data.sharding import Indices

_CHECKED_BYTES = 1 << 25
"""The launcher skips validating larger files, and leaves that to the workers."""


class TextOptions(ReaderOptions):
    """Options of the `text:` dataset: token level, sequence length and validation fraction."""

    level: Literal["char", "byte"] = "char"
    length: Annotated[int, Field(ge=1, le=10**6)] = 64
    validation: Annotated[float, Field(gt=0, lt=1)] = 0.1


class Text(ArrayDataset):
    """A next-token prediction dataset of fixed-length sequences from a text file (`text:FILE`).

    A token is a character or a byte. The last `validation` fraction of the file is held out for
    validation. Training sequences are contiguous and start at an offset in `range(length)` that is
    drawn from (seed, epoch), so each epoch splits the text at different positions. One sequence is
    dropped so that the number of sequences does not depend on the offset.
    """

    form = "text:FILE[,level=char|byte][,length=64][,validation=0.1]"
    options_type = TextOptions
    sample_name = "sequences"
    input_type = np.int64

    def __init__(self, path: Path, options: TextOptions) -> None:
        """Open and index the text file, and compute the sizes of the two splits.

        Raises:
            DataError: the file cannot be read, is not UTF-8, or is too short.
        """
        tokens = Tokens(path, as_bytes=options.level == "byte", is_cleaned=options.reader > 1)
        self._tokens, self.classes, self.vocabulary = tokens, tokens.vocabulary, tokens.vocabulary
        length = options.length
        self.sample_shape = self.target_shape = (length,)
        self._cut = cut = int(len(tokens) * (1 - options.validation))
        self.train_size = cut // length - 1
        self.validation_size = (len(tokens) - cut - 1) // length
        self.reading = Reading(str(path), f"its last {100 * options.validation:g} %")
        if self.train_size < 1 or self.validation_size < 1:
            raise DataError(
                f"{path} has {cut:,} training tokens and {len(tokens) - cut:,} validation tokens, "
                f"but a sequence length of {length} requires at least {2 * length:,} training "
                f"tokens and {length + 1:,} validation tokens. Use a longer text, or reduce the "
                "length option."
            )

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Text:
        (name,), options = cls.parse(spec)
        refuse_augmentation(augment, "text")
        return cls(Path(name), options)

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Validate the options, and also the file's contents unless the file is large."""
        path = Path(cls.parse(spec)[0][0])
        if path.is_file() and path.stat().st_size > _CHECKED_BYTES:
            refuse_augmentation(augment, "text")
            return cls.sample_name
        return super().check(spec, augment=augment)

    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        offset, length = self._cut, self.sample_shape[0]
        if split == "train":
            bits = sample_bits(np.zeros(1, np.int64), seed=seed, epoch=epoch)
            # With 64 random bits, the modulo bias is below 1e-13 for any allowed length.
            offset = int(bits[0] % np.uint64(length))
        windows = np.empty((len(indices), length + 1), np.int64)
        for window, index in zip(windows, indices.tolist(), strict=True):
            self._tokens.read(offset + index * length, window)
        out.inputs[:], out.targets[:] = windows[:, :-1], windows[:, 1:]


def encode(text: str, vocabulary: Sequence[str]) -> list[int]:
    """Convert `text` to a list of token IDs.

    Raises:
        UserError: `text` contains a character that is not in the vocabulary.
    """
    if tuple(vocabulary) == BYTES:
        return list(text.encode(errors="surrogateescape"))
    numbers = {character: number for number, character in enumerate(vocabulary)}
    if not numbers.keys() >= set(text):
        text = cleaned(text)
    for character in text:
        if character not in numbers:
            raise UserError(
                f"{character!r} does not appear in the text that the model was trained on. Remove "
                "it from the input."
            )
    return [numbers[character] for character in text]


def decode(tokens: Sequence[int], vocabulary: Sequence[str]) -> str:
    """Convert token IDs back to text, replacing invalid UTF-8 bytes with U+FFFD."""
    if tuple(vocabulary) == BYTES:
        return bytes(tokens).decode(errors="replace")
    return "".join(vocabulary[token] for token in tokens)
