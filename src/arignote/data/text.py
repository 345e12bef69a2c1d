"""Any UTF-8 text as windows of tokens, for language models."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from pydantic import Field

from arignote.config.spec import Options, Spec
from arignote.data.base import ArrayDataset, Arrays, Split, refuse_augmentation
from arignote.data.draws import sample_bits
from arignote.data.sharding import Indices
from arignote.errors import DataError, UserError
from arignote.files import open_regular

BYTES = tuple(str(value) for value in range(256))
"""The vocabulary of a text of bytes; any other is of characters."""
_CODE_POINTS = 0x110000


class TextOptions(Options):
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
        tokens, self.classes = _read(path, options.level)
        self.vocabulary = self.classes
        length = options.length
        self.sample_shape = self.target_shape = (length,)
        cut = int(len(tokens) * (1 - options.validation))
        self._train, self._validation = tokens[:cut], tokens[cut:]
        self.train_size = len(self._train) // length - 1
        self.validation_size = (len(self._validation) - 1) // length
        if self.train_size < 1 or self.validation_size < 1:
            raise DataError(
                f"{path}: {len(self._train):,} tokens to train on and {len(self._validation):,} to "
                f"validate, expected at least {2 * length:,} and {length + 1:,} for windows of "
                f"length={length}: use a longer text or a smaller length"
            )

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Text:
        (name,), options = cls.parse(spec)
        refuse_augmentation(augment, "text")
        return cls(Path(name), options)

    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        tokens, offset, length = self._validation, 0, self.sample_shape[0]
        if split == "train":
            bits = sample_bits(np.zeros(1, np.int64), seed=seed, epoch=epoch)
            # 64 bits, so the bias of a modulus is below 1e-13 for any length.
            tokens, offset = self._train, int(bits[0] % np.uint64(length))
        places = (offset + indices * length)[:, None] + np.arange(length + 1)
        windows = tokens[places]
        out.inputs[:], out.targets[:] = windows[:, :-1], windows[:, 1:]


def read_utf8(path: Path, advice: str) -> str:
    """The text of a file; `advice` says what to do if it is not UTF-8.

    Raises:
        DataError: it cannot be read, or is not UTF-8.
    """
    content = _read_bytes(path)
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise DataError(
            f"{path} is not UTF-8: byte 0x{content[error.start]:02x} at offset {error.start:,}: "
            f"{advice}"
        ) from None


def read_document(path: Path, *, strict: bool = True) -> str:
    """Read a UTF-8 file that an editor may have saved, without its byte order mark.

    Args:
        strict: if False, bytes that are not UTF-8 become U+FFFD.

    Raises:
        DataError: it cannot be read, or is not UTF-8.
    """
    if strict:
        text = read_utf8(path, "save it as UTF-8")
    else:
        text = _read_bytes(path).decode(errors="replace")
    # Plain letters in UTF-16 are valid UTF-8 too, with a NUL beside each.
    if text.count("\0") > len(text) // 4:
        raise DataError(f"{path} is full of NUL bytes, as UTF-16 is: save it as UTF-8")
    return text.removeprefix("\ufeff")


def _read_bytes(path: Path) -> bytes:
    try:
        with open_regular(path) as file:
            return file.read()
    except OSError as error:
        raise DataError(f"{path} cannot be read ({error.strerror}): check the path") from None


def _read(path: Path, level: str) -> tuple[npt.NDArray[np.integer], tuple[str, ...]]:
    """The tokens of a file, shape (T,), and the names of the classes."""
    if level == "byte":
        return np.frombuffer(_read_bytes(path), np.uint8), BYTES
    text = read_utf8(path, "convert it, or use level=byte")
    codes = np.frombuffer(text.encode("utf-32-le"), np.uint32)
    # With a table of all possible characters: sorting a large text would take much longer.
    is_there = np.zeros(_CODE_POINTS, bool)
    is_there[codes] = True
    alphabet = np.flatnonzero(is_there)
    kind: type[np.integer] = np.uint8 if len(alphabet) <= 256 else np.int32
    numbers: npt.NDArray[np.integer] = np.zeros(_CODE_POINTS, kind)
    numbers[alphabet] = np.arange(len(alphabet))
    return numbers[codes], tuple(chr(code) for code in alphabet)


def encode(text: str, vocabulary: Sequence[str]) -> list[int]:
    """The tokens of `text`.

    Raises:
        UserError: it has a character that is not in the vocabulary.
    """
    if tuple(vocabulary) == BYTES:
        return list(text.encode(errors="surrogateescape"))
    numbers = {character: number for number, character in enumerate(vocabulary)}
    for character in text:
        if character not in numbers:
            raise UserError(
                f"{character!r} is not in the text that the model was trained on: leave it out"
            )
    return [numbers[character] for character in text]


def decode(tokens: Sequence[int], vocabulary: Sequence[str]) -> str:
    """The text of `tokens`; bytes that are not UTF-8 become U+FFFD."""
    if tuple(vocabulary) == BYTES:
        return bytes(tokens).decode(errors="replace")
    return "".join(vocabulary[token] for token in tokens)
