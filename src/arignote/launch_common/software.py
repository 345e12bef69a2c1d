"""Look up package versions without importing the packages, and hash Arignote's source code."""

from __future__ import annotations

import hashlib
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import arignote

NOT_INSTALLED = "not installed"


@cache
def version_of(package: str) -> str:
    """Return the version of an installed package, or else `NOT_INSTALLED`."""
    try:
        return version(package)
    except PackageNotFoundError:
        return NOT_INSTALLED


@cache
def code_hash() -> str:
    """Return a short SHA-256 hash of Arignote's source files, which identifies the build."""
    folder, digest = Path(arignote.__file__).parent, hashlib.sha256()
    for path in sorted(folder.rglob("*.py")):
        digest.update(path.relative_to(folder).as_posix().encode() + path.read_bytes())
    return digest.hexdigest()[:12]
