"""Build `stat` results that make synced files look as they would on a shared file system."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from posix import stat as real_stat
from typing import Any

from arignote.ssh.worker.placeholders import properties_in


def status_of(target: str, symlink: os.stat_result) -> os.stat_result:
    """Return the `stat` result for a file that is not downloaded yet, given its placeholder."""
    with suppress(OSError):
        # The target exists only if native code wrote through the placeholder symlink.
        return real_stat(target)
    size, time_ns, mode = properties_in(target)
    times = {f"st_{kind}time": time_ns / 1e9 for kind in "amc"}
    more = times | {f"{name}_ns": time_ns for name in times}
    more |= {"st_blksize": symlink.st_blksize, "st_blocks": -(-size // 512), "st_rdev": 0}
    return os.stat_result((stat.S_IFREG | mode, *symlink[1:6], size, *[time_ns // 10**9] * 3), more)


def with_ctime(status: os.stat_result, time_ns: int) -> os.stat_result:
    """Return a copy of a `stat` result with its ctime set to `time_ns`."""
    reduced: Any = status.__reduce__()
    numbers, more = reduced[1]
    more |= {"st_ctime": time_ns / 1e9, "st_ctime_ns": time_ns}
    return os.stat_result((*numbers[:9], time_ns // 10**9), more)
