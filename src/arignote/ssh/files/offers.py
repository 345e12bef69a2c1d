"""Choose the local paths that Arignote offers to upload when a remote host is missing a file."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from arignote.ssh.command import is_shell_script
from arignote.ssh.disk import hub_cache, privacy
from arignote.ssh.files.argument_paths import real_path
from arignote.ssh.files.outside_roots import Measured, measure, one_root

_OF_LIBRARY = re.compile(
    r".*/(\.cache/(torch(/hub(/checkpoints)?)?|clip|whisper|(kagglehub|modelscope)(/\w+)?)"
    r"|\.(fastai|keras)(/\w+)?|\.local/share|nltk_data)|/(mnt|media|opt|srv)"
)
_COLLECTION = re.compile(r".*/((\w+_)?datasets|models)", re.IGNORECASE)
"""These two patterns match directories that hold many models or datasets."""


def may_advise(folder: Path) -> bool:
    """Return whether a path is specific enough to suggest for `--copy`."""
    return not (is_too_broad(folder) or _COLLECTION.fullmatch(str(folder)))


def is_too_broad(folder: Path) -> bool:
    """Return whether a directory is too general or too private to suggest for `--copy`."""
    caches = hub_cache.folders(os.environ).values()
    has_cache = any(cache.is_relative_to(folder) for cache in caches)
    is_of_library = _OF_LIBRARY.fullmatch(str(folder))
    is_personal = folder.name in privacy.PERSONAL
    return bool(is_personal or has_cache or is_of_library or not may_copy(folder))


def may_copy(path: Path) -> bool:
    """Return whether `--copy` accepts `path`."""
    return not (privacy.why_never_copied(path) or Path.cwd().is_relative_to(path))


def measure_path(path: Path, words: Sequence[str], most_gb: float, seconds: float) -> Measured:
    """Measure what `--copy` would upload for the command `words`; see `outside_roots.measure`."""
    scan = one_root([real_path(path, Path.cwd())]).scan()
    return measure(scan, most_gb, allows_lazy=not is_shell_script(words), seconds=seconds)
