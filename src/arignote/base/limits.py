"""The limits on CPU time and memory that a container or a Slurm job sets through cgroups."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_CGROUPS, _OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def within_cpu_quota(cpus: int) -> int:
    """Return `cpus` capped by this process's cgroup CPU quota, such as from `docker --cpus`.

    A fraction is rounded down, because threads that wait for a throttled one waste the quota.
    """
    for folder, is_version_1 in _groups("cpu"):
        names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if is_version_1 else ("cpu.max",)
        # Without a limit, the quota is `max` in version 2, and -1 in version 1.
        with suppress(OSError, ValueError):
            words = [word for name in names for word in (folder / name).read_text().split()]
            quota, period = map(int, words)
            if quota > 0:
                cpus = min(cpus, max(1, quota // period))
    return cpus


def free_memory_bytes() -> int:
    """Return the available host memory in bytes, taking cgroup limits into account."""
    import psutil

    free: int = psutil.virtual_memory().available
    for folder, is_version_1 in _groups("memory"):
        limit, used, prefix = "memory.max", "memory.current", ""
        if is_version_1:
            limit, used, prefix = "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"
        # Most groups have no limit.
        with suppress(OSError, ValueError):
            left = int((folder / limit).read_text()) - int((folder / used).read_text())
            free = min(free, left + _cached_bytes(folder, prefix))
    return max(0, free)


def _cached_bytes(folder: Path, prefix: str) -> int:
    """Return the size of a cgroup's page cache, which the kernel can reclaim."""
    counts = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
    return sum(int(counts.get(f"{prefix}{kind}_file", 0)) for kind in ("active", "inactive"))


def _groups(controller: str) -> Iterator[tuple[Path, bool]]:
    """Yield each cgroup directory whose limits apply to this process, and whether it is v1."""
    try:
        lines = _OWN_CGROUPS.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        # Version 2 has one hierarchy, without a name; version 1 has one for each controller.
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        # A container may see its own group as the top one, while `name` is the path on the host.
        group = Path(name.lstrip("/"))
        for part in (group, *group.parents):
            yield _CGROUPS / controllers / part, bool(controllers)
