"""The versions of this host's software, found without importing it."""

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
    """Return the first digits of the SHA-256 of Arignote's Python files."""
    folder, digest = Path(arignote.__file__).parent, hashlib.sha256()
    for path in sorted(folder.rglob("*.py")):
        digest.update(path.relative_to(folder).as_posix().encode() + path.read_bytes())
    return digest.hexdigest()[:12]
