"""Any UTF-8 text as windows of tokens, for language models."""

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
"""The launcher leaves larger files to the workers."""


class TextOptions(ReaderOptions):
    """What a token is, how many are in a sample, and which share validates."""

    level: Literal["char", "byte"] = "char"
    length: Annotated[int, Field(ge=1, le=10**6)] = 64
    validation: Annotated[float, Field(gt=0, lt=1)] = 0.1


class Text(ArrayDataset):
    """`text:FILE`: samples are windows of `length` tokens, targets the same shifted by one.

    A token is a character (the sorted set of those in the file) or a byte (256). The first
    1 - `validation` of the file is for training, the rest for validation. Training windows follow
    each other without a gap from an offset in range(length) that is drawn from (seed, epoch): so an
    epoch has each sample once, and each epoch cuts the text elsewhere. There is one window less
    than would fit, so that their number does not depend on the offset.
    """

    form = "text:FILE[,level=char|byte][,length=64][,validation=0.1]"
    options_type = TextOptions
    sample_name = "sequences"
    input_type = np.int64

    def __init__(self, path: Path, options: TextOptions) -> None:
        """Read the file.

        Raises:
            DataError: it cannot be read, is not UTF-8, or is too short.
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
        """Like `ArrayDataset.check`, but do not read a large file."""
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
            # 64 bits, so the bias of a modulus is below 1e-13 for any length.
            offset = int(bits[0] % np.uint64(length))
        windows = np.empty((len(indices), length + 1), np.int64)
        for window, index in zip(windows, indices.tolist(), strict=True):
            self._tokens.read(offset + index * length, window)
        out.inputs[:], out.targets[:] = windows[:, :-1], windows[:, 1:]


def encode(text: str, vocabulary: Sequence[str]) -> list[int]:
    """The tokens of `text`.

    Raises:
        UserError: it has a character that is not in the vocabulary.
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
    """The text of `tokens`; bytes that are not UTF-8 become U+FFFD."""
    if tuple(vocabulary) == BYTES:
        return bytes(tokens).decode(errors="replace")
    return "".join(vocabulary[token] for token in tokens)
