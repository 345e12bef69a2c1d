"""Small images and tars for the tests of readers."""

from __future__ import annotations

import io
import tarfile

from PIL import Image


def png(value, kind="PNG"):
    """An image of 8x8 pixels that all have this value."""
    file = io.BytesIO()
    Image.new("RGB", (8, 8), (value,) * 3).save(file, kind)
    return file.getvalue()


def tar(*members):
    """A tar of (name, bytes) pairs; a string instead of bytes is the target of a link."""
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
