"""Record the results that a worker adds to its host's `datasets` cache.

`files/datasets_cache.py` uses the record to tell these results from the host's own files.
"""

from __future__ import annotations

import json
import os
import posix
import re
from contextlib import suppress

from arignote.base.env_vars import DATASETS_LEDGER_VARIABLE

_RESULT = re.compile(r".*/(cache-[^/]+\.arrow|generator/[^/]+/\d+\.\d+\.\d+(/[0-9a-f]+)?)")
"""Matches a file of `map` or `filter`, and a directory of `from_generator`. Both depend on the
user's code, and `datasets` gives both their names when they are complete."""


def note_rename(path: str) -> None:
    """Record `path`, the new absolute name of a file or directory, if it is a cached result."""
    if not (_RESULT.fullmatch(path) and (setup := os.environ.get(DATASETS_LEDGER_VARIABLE))):
        return
    begun_ns, ledger = json.loads(setup)
    with suppress(OSError):
        files = [path] if path.endswith(".arrow") else [f"{path}/{n}" for n in posix.listdir(path)]
        lines = [json.dumps([file, posix.stat(file).st_mtime_ns, begun_ns]) for file in files]
        os.makedirs(os.path.dirname(ledger), 0o700, exist_ok=True)
        # `posix` bypasses our patches, and a single write keeps workers' lines from interleaving.
        handle = posix.open(ledger, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(handle, "".join(f"{line}\n" for line in lines).encode())
        finally:
            os.close(handle)
