"""Build small images and tar archives for the tests of the dataset readers."""

from __future__ import annotations

import io
import tarfile

from PIL import Image


def png(value, kind="PNG"):
    """Return an encoded 8x8 image in which every pixel has the given value."""
    file = io.BytesIO()
    Image.new("RGB", (8, 8), (value,) * 3).save(file, kind)
    return file.getvalue()


def tar(*members):
    """Return a tar archive of (name, content) pairs. String content creates a symlink."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for name, content in members:
            entry = tarfile.TarInfo(name)
            if isinstance(content, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, content
                archive.addfile(entry)
            else:
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))
    return file.getvalue()


def write(folder, files):
    """Write {relative path: bytes} below `folder`."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
