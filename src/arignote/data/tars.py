"""Random access to the files in uncompressed tar archives, without extracting them."""

from __future__ import annotations

import tarfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from arignote.base.errors import DataError
from arignote.base.files import open_regular
from arignote.data.decode import read_file
from arignote.data.images import ImageFiles


class Member(NamedTuple):
    """The name and byte range of a file inside a tar archive."""

    name: str
    tar: str
    """The path of the archive."""
    offset: int
    """The offset of the file's first byte in the archive."""
    size: int
    """The size in bytes, or -1 for a link or a sparse file, which cannot be read as one range."""

    def __str__(self) -> str:
        return f"{self.tar}: {self.name}"

    def read(self) -> bytes:
        """Read the file's contents from the archive.

        Raises:
            DataError: the file is a link, or the archive is unreadable or has been truncated.
        """
        if self.size < 0:
            raise DataError(
                f"{self} is a link or a sparse file, which is not supported. Create the archive "
                "with `tar --dereference --hard-dereference`."
            )
        content = read_file(self.tar, self.offset, self.size)
        if len(content) < self.size:
            raise DataError(
                f"{self.tar} was truncated while it was being read. Do not modify a dataset that "
                "is in use."
            )
        return content


def list_members(archive: str | Member, *, needs_end: bool = True) -> list[Member]:
    """List the files of a tar archive, which may be nested in another archive, in stored order.

    Args:
        needs_end: require the end-of-archive block of zeros. Without this check, an archive that
            was truncated between two files looks complete.

    Raises:
        DataError: the archive is unreadable, compressed, corrupted or truncated.
    """
    path, begin = (archive, 0) if isinstance(archive, str) else (archive.tar, archive.offset)
    try:
        with open_regular(Path(path)) as file:
            end = file.seek(0, 2) if isinstance(archive, str) else begin + archive.size
            file.seek(begin)
            with tarfile.open(fileobj=file, mode="r:") as tar:
                found = [entry for entry in tar if not entry.isdir()]
                # tarfile treats a corrupted header as the end of the archive, so check the block.
                last = file.seek(tar.offset)
            block = file.read(tarfile.BLOCKSIZE)
    except OSError as error:
        raise DataError(
            f"cannot read {archive} ({error.strerror}). Make sure that it is readable."
        ) from None
    except (tarfile.TarError, ValueError) as error:
        raise DataError(
            f"{archive} is not a complete, uncompressed tar archive ({error}). Decompress it, or "
            "download it again."
        ) from None
    if last > end or any(block) or (needs_end and last == end):
        raise DataError(
            f"{archive} is corrupted or truncated at byte {last:,}. Download or copy it again."
        )
    return [
        Member(e.name, path, e.offset_data, e.size if e.isreg() and not e.issparse() else -1)
        for e in found
    ]


class TarImages(ImageFiles):
    """Image files that are read directly from tar archives."""

    def __init__(self, members: Sequence[Member]) -> None:
        super().__init__([member.name for member in members])
        self._tars = [member.tar for member in members]
        # For a million images, an array needs much less memory than the tuples.
        self._places = np.array([member[2:] for member in members], np.int64)

    def name(self, index: int) -> str:
        return str(self._member(index))

    def read(self, index: int) -> bytes:
        return self._member(index).read()

    def _member(self, index: int) -> Member:
        return Member(self._paths[index], self._tars[index], *self._places[index].tolist())
