"""The user's other files neither stall nor end a run, and a loader keeps no file open."""

import re

import pytest

OTHER = """
import posix
def other(path, data):
    handle = posix.open(f"{path}.part", os.O_WRONLY | os.O_CREAT)
    os.write(handle, data), os.close(handle), posix.rename(f"{path}.part", path)
def has_bytes(path):
    return posix.access(path, os.R_OK)
"""
"""`other` writes as a program without our patches does."""
ON_B = 'if os.environ["HOME"].endswith("/b") and "agent" in " ".join(__import__("sys").orig_argv):'


def test_a_barrier_waits_for_a_file_of_unknown_origin(site):
    script = "rank or other('table', bytes(3_000_000))\nbarrier()\nassert has_bytes('table')"
    assert "will only be copied" not in site.run(OTHER + script)[1]


@pytest.mark.parametrize(
    ("setting", "code", "why"),
    [
        (
            "2",
            "import shutil; shutil.disk_usage = lambda _: shutil._ntuple_diskusage(0, 0, 10**6)",
            "not enough disk space",
        ),
        (
            "2",
            "from arignote.ssh.disk.staging import Staging\n    "
            "Staging._named = lambda *_: open('/dev/full', 'wb', 0).write(b'x')",
            "No space",
        ),
        ("0.002", "pass", "exceed the launch.copy_gb limit"),
    ],
    ids=["too large", "a full disk", "above the limit"],
)
def test_a_file_that_cannot_travel_leaves_no_old_version(site, setting, code, why):
    (site.project / "download").write_text("old")
    site.customize(f"{ON_B}\n    {code}")
    script = """
rank or other("download", bytes(3_000_000))
barrier()
assert has_bytes("download") != bool(rank) and os.path.getsize("download") == 3_000_000
os.system("./tool"), barrier()
rank or posix.rename("download", "moved")
barrier()
assert has_bytes("moved") != bool(rank)
"""
    (site.project / "tool").write_text("#!/bin/sh\n")
    (site.project / "tool").chmod(0o755)
    _, err = site.run(OTHER + script, f"--set=launch.copy_gb={setting}")
    assert re.search(r"download\S* will only be copied to me@b", err) and why in err, err


def test_a_file_that_is_rewritten_faster_than_it_travels_holds_up_no_barrier(site):
    site.customize(f"""{ON_B}
    import time
    from arignote.ssh.sync.service import Service
    def stage(*arguments, plain=Service.stage):
        os.path.exists(os.environ["HOMES"] + "/fast") or time.sleep(0.5), plain(*arguments)
    Service.stage = stage""")
    script = """
import threading
def rewrite():
    while not done.wait(0.2):
        other("buffer", os.urandom(5_000_000))
done = threading.Event()
thread = threading.Thread(target=rewrite)
rank or (other("buffer", os.urandom(5_000_000)), thread.start())
barrier()
done.set(), rank or thread.join(), write(os.environ["HOMES"] + "/fast"), barrier()
# A worker that does need the file still gets it.
assert has_bytes("buffer") != bool(rank) and len(Path("buffer").read_bytes()) == 5_000_000
"""
    assert "changes faster than it can be copied" in site.run(OTHER + script)[1]


@pytest.mark.parametrize(
    "waits", ["barrier()", "while not os.path.exists(theirs): time.sleep(0.05)"]
)
def test_a_file_is_closed_although_a_forked_child_has_its_descriptor(site, waits):
    script = f"""
own, theirs = f"part{{rank}}", f"part{{1 - rank}}"
with open(own, "wb") as file:
    if not (child := os.fork()):
        time.sleep(3600), os._exit(0)
    file.write(b"begun"), file.flush(), barrier()
    assert theirs not in os.listdir()
    barrier(), file.write(b", and whole")
{waits}
assert Path(theirs).read_bytes() == b"begun, and whole"
barrier(), rank or write(theirs, "replaced"), barrier()
assert Path("part1").read_text() == "replaced"
os.kill(child, 9)
"""
    assert "open for writing" not in site.run(script)[1]
