"""Detect *lazy* files: large checkpoints that remote hosts download only on demand.

That is only safe for files whose readers we patch: `torch.load`, safetensors, and torch's
distributed checkpoints.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk import tree
from arignote.ssh.disk.listing import Entry, Listing

LARGE_BYTES = 1 << 17
_MOST_IN_FOLDER = 256
"""A directory with more checkpoint-like files is treated as a dataset, and copied in advance."""
SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".distcp", ".pt.tar", ".pth.tar")
_SNIFFED_BYTES = 8 << 20
"""Files of at least this size are also recognized by their header, regardless of their name."""
_START = re.compile(rb'PK\x03\x04.{26}[^/]*/data\.pkl|.{4}\0{4}\{"', re.DOTALL)


def is_lazy(root: Path, path: str, entry: Entry) -> bool:
    """Return whether a file is a large checkpoint."""
    if path.endswith(SUFFIXES):
        return entry.size >= LARGE_BYTES
    if entry.size >= _SNIFFED_BYTES:
        with suppress(OSError), (root / path).open("rb", 0) as file:
            return _START.match(file.read(512)) is not None
    return False


def lazy_in(root: Path, folder: str, packed: bytes) -> Listing:
    """Return the large checkpoints in a directory listing. These are downloaded on demand."""
    if (largest := tree.largest(packed)) < LARGE_BYTES:
        return {}
    if largest < _SNIFFED_BYTES and not any(n.endswith(SUFFIXES) for n in tree.names_in(packed)):
        return {}
    entries = tree.unpacked({folder: packed}, [folder])
    found = {path: entry for path, entry in entries.items() if is_lazy(root, path, entry)}
    return found if len(found) <= _MOST_IN_FOLDER else {}
