"""The limits of cgroups that the tests make up."""

from types import SimpleNamespace

import psutil
import pytest

from arignote.base import limits


@pytest.fixture
def groups(tmp_path, monkeypatch):
    """groups(the text of /proc/self/cgroup, the texts of the files in /sys/fs/cgroup by path)."""
    monkeypatch.setattr(limits, "_CGROUPS", tmp_path / "top")
    monkeypatch.setattr(limits, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=1000))

    def make(own, files):
        (tmp_path / "own").write_text(own)
        for name, text in files.items():
            (tmp_path / "top" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "top" / name).write_text(f"{text}\n")

    return make


def old_quota(quota):
    return {"cpu,cpuacct/cpu.cfs_quota_us": quota, "cpu,cpuacct/cpu.cfs_period_us": 100000}


@pytest.mark.parametrize(
    ("own", "files", "cpus"),
    [
        ("0::/", {"cpu.max": "max 100000"}, 64),
        ("0::/", {"cpu.max": "400000 100000"}, 4),
        ("0::/", {"cpu.max": "125000 50000"}, 2),
        ("0::/", {"cpu.max": "10000 100000"}, 1),
        ("0::/", {"cpu.max": "9900000 100000"}, 64),
        ("0::/pod/one", {"pod/cpu.max": "300000 100000", "pod/one/cpu.max": "max 100000"}, 3),
        ("3:cpuset:/\n2:cpu,cpuacct:/docker/abc\n0::/", old_quota(200000), 2),
        ("2:cpu,cpuacct:/", old_quota(-1), 64),
    ],
)
def test_the_quota_of_cpu_time(groups, own, files, cpus):
    groups(own, files)
    assert limits.within_cpu_quota(64) == cpus


NEW = {"a/memory.current": 90, "a/memory.stat": "anon 60\nactive_file 10\ninactive_file 20"}
OLD = {
    "memory/memory.limit_in_bytes": 100,
    "memory/memory.usage_in_bytes": 90,
    "memory/memory.stat": "active_file 1\ntotal_active_file 5\ntotal_inactive_file 0",
}


@pytest.mark.parametrize(
    ("own", "files", "free"),
    [
        ("0::/a/b", NEW | {"a/memory.max": "max"}, 1000),
        ("0::/a/b", NEW | {"a/memory.max": 5000}, 1000),
        ("0::/a/b", NEW | {"a/memory.max": 100}, 40),
        ("4:memory:/docker/abc", OLD, 15),
    ],
)
def test_free_memory(groups, own, files, free):
    groups(own, files)
    assert limits.free_memory_bytes() == free


def test_a_system_without_cgroups(groups):
    assert (limits.within_cpu_quota(64), limits.free_memory_bytes()) == (64, 1000)
