"""A C compiler replacement that gives Triton a prebuilt module on hosts that cannot compile.

It runs as a standalone script, so it may only import the standard library.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path


def digest(source: str) -> str:
    """Return a hash of a C source file, used as the directory name for its prebuilt modules."""
    return hashlib.sha256(Path(source).read_bytes()).hexdigest()[:32]


def main(folder: str, compiler: str, *words: str) -> None:
    """Copy the matching prebuilt module to the `-o` path, or else fall back to `compiler`."""
    with suppress(OSError, ValueError, IndexError):
        (source,) = (word for word in words if word.endswith(".c"))
        target = Path(words[words.index("-o") + 1])
        shutil.copy(Path(folder, digest(source), target.name), target)
        return
    if compiler:
        os.execv(compiler, [compiler, *words])
    sys.exit(
        "arignote: this host has no C compiler, so it cannot compile this code (Arignote only "
        "provides a prebuilt copy of Triton's own module). Run `sudo apt install gcc libc6-dev` "
        "on this host to install a compiler."
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
