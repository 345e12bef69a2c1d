"""The program that Triton calls in the place of a C compiler. It only has Python's own modules."""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path


def digest(source: str) -> str:
    """Return the name of the folder with the modules that were compiled from this file."""
    return hashlib.sha256(Path(source).read_bytes()).hexdigest()[:32]


def main(folder: str, compiler: str, *words: str) -> None:
    """Hand out the module for this source and this Python; leave all else to `compiler`, if any."""
    with suppress(OSError, ValueError, IndexError):
        (source,) = (word for word in words if word.endswith(".c"))
        target = Path(words[words.index("-o") + 1])
        shutil.copy(Path(folder, digest(source), target.name), target)
        return
    if compiler:
        os.execv(compiler, [compiler, *words])
    sys.exit(
        "arignote: this host has no C compiler, so it cannot compile this code (Arignote only "
        "provides a prebuilt copy of Triton's own module). Run `sudo apt install gcc python3-dev` "
        "on this host to install a compiler."
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
