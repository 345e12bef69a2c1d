"""Open a dataset's text files, with automatic decompression and encoding detection."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Annotated, Any

from pydantic import AfterValidator

from arignote.base.errors import DataError
from arignote.base.files import marked_encoding, open_regular

COMPRESSIONS: dict[str, Any] = {".gz": gzip, ".bz2": bz2, ".xz": lzma}
WESTERN = "cp1252"
"""The default Windows encoding in western Europe and the Americas."""
_CHUNK = 1 << 20
_NOT_WESTERN = re.compile(
    rb"[\x00\x81\x83\x86-\x89\x8d\x8f\x90\x9d\xa4\xa6\xa8\xac\xaf\xb8]"
    rb"|[\xc0-\xff]{4}"  # a word in another alphabet
    rb"|[a-z][\x8a\x8c\x8e\x9f\xc0-\xd6\xd8-\xde]"  # a capital within a word
    rb"|[A-Za-z][\xa3\xa5\xb3\xb9\xbc\xbe\xbf][a-z]"  # a letter of eastern Europe
    rb"|[\xd0\xdd\xde\xf0\xfd\xfe]|\xec[a-z]|\xf8[\xe0-\xff]"  # Turkish and Czech
    rb"|[a-z][\x82\x84\x8b\x9b]"  # an accent of DOS
    rb"|[\xc2\xc3][\x80-\xbf]|\xe2[\x80-\xbf]{2}"  # UTF-8
)


def _known(encoding: str) -> str:
    try:
        b"\0\0\0\0".decode(encoding or "utf-8", "ignore")
    except (LookupError, ValueError):
        raise ValueError(
            "expected the name of an encoding that Python supports, such as cp1251 or gbk"
        ) from None
    return encoding


Encoding = Annotated[str, AfterValidator(_known)]


@contextmanager
def open_bytes(path: Path) -> Iterator[IO[bytes]]:
    """Open a file for binary reading, decompressing it if it ends in .gz, .bz2 or .xz.

    Raises:
        DataError: the file cannot be opened, or a read inside the `with` block fails.
    """
    compression = COMPRESSIONS.get(path.suffix.lower())
    try:
        with open_regular(path) as file:
            yield compression.open(file) if compression else file
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        reason = getattr(error, "strerror", None) or error
        raise DataError(f"cannot read {path} ({reason}). Check the path.") from None


def find_encoding(path: Path, advice: str) -> str:
    """Detect a text file's encoding: check for a byte order mark, then try UTF-8, then cp1252.

    Raises:
        DataError: the encoding cannot be detected. `advice` is appended to the message.
    """
    with open_bytes(path) as file:
        if marked := marked_encoding(file.read(4096)):
            return marked
        file.seek(0)
        decoder, lines = codecs.getincrementaldecoder("utf-8")(), 1
        try:
            while chunk := file.read(_CHUNK):
                decoder.decode(chunk)
                lines += chunk.count(b"\n")
            decoder.decode(b"", final=True)
            return "utf-8"
        except UnicodeDecodeError as error:
            lines += error.object[: error.start].count(b"\n")
            found = f"byte 0x{error.object[error.start]:02x} on line {lines:,}"
        file.seek(0)
        if any(map(_NOT_WESTERN.search, iter(lambda: file.read(_CHUNK), b""))):
            raise DataError(
                f"{path} is not valid UTF-8 ({found}), and its encoding could not be detected. "
                f"{advice}"
            )
    return WESTERN


@contextmanager
def open_text(path: Path, encoding: str) -> Iterator[IO[str]]:
    """Open a text file with the given encoding, without translating its line endings.

    Raises:
        DataError: the file cannot be read, or has a different encoding.
    """
    encoding = "utf-8-sig" if codecs.lookup(encoding).name == "utf-8" else encoding
    with open_bytes(path) as file, io.TextIOWrapper(file, encoding, newline="") as text:
        try:
            yield text
        except UnicodeError as error:
            raise DataError(
                f"part of {path} is not valid {encoding.removesuffix('-sig')} "
                f"({getattr(error, 'reason', error)}). Save the file again as UTF-8."
            ) from None


def guess_note(path: Path) -> str:
    """Return a message telling the user that the file's encoding was guessed to be cp1252."""
    return f"{path.name} is not UTF-8, so it is read with encoding={WESTERN}"


def read_document(path: Path, encoding: str = "") -> str:
    """Read a whole text file, without its byte order mark.

    Raises:
        DataError: the file cannot be read, or its encoding cannot be detected.
    """
    with open_text(path, encoding or find_encoding(path, "Save it as UTF-8.")) as file:
        return file.read()
