"""The user, a kill or a lost host meets a file that is on its way from another host."""

import os
import shutil
import subprocess
import time
from contextlib import contextmanager

import pytest

LARGE = "x" * 1_100_000
PRELUDE = """
import psutil
LARGE = "x" * 1_100_000
agent = psutil.Process().parents()[2]
def pause(name):
    Path(os.environ["HOMES"], f"at {name}").touch()
    while not Path(os.environ["HOMES"], f"after {name}").exists():
        time.sleep(0.01)
"""
STALLED = """
import sys, time
if os.path.exists(os.path.expanduser("~/own-disk")) and "agent import main" in sys.orig_argv[-1]:
    def pread(handle, size, offset, real=os.pread, homes=os.environ["HOMES"]):
        while offset and os.path.exists(f"{homes}/stalled"):
            open(f"{homes}/at transfer", "w").close(), time.sleep(0.01)
        while offset + size > 2e6 and os.path.exists(f"{homes}/stalled later"):
            time.sleep(0.01)
        return real(handle, size, offset)
    os.pread = pread
"""


@contextmanager
def running(site, script, code=0, **given):
    """Yield a function that waits until the run is at some point; `site.err` is its stderr."""
    site.customize(STALLED)
    with site.start(PRELUDE + script, **given) as run:

        def reach(name):
            while not (site.homes / f"at {name}").exists():
                assert run.poll() is None, run.communicate()
                time.sleep(0.01)

        try:
            yield reach
            site.err = run.communicate()[1]
        finally:
            run.kill()
    assert run.returncode == code, site.err


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("mv out best", {"best/a.pt": LARGE}),
        ("mv out/a.pt b.pt", {"b.pt": LARGE}),
        ("mv out ../keep", {"aside/me@b/out/a.pt": LARGE}),
        ("rm -r out", {"aside/me@b/out/a.pt": LARGE}),
        ("printf ! >> out/a.pt", {"out/a.pt": "old!", "aside/me@b/out/a.pt": LARGE}),
        ("test $(cat .arignote/.gitignore | wc -c) = 2 && rm -r .arignote", {"out/a.pt": LARGE}),
    ],
)
def test_the_user_acts_on_a_file_in_flight(site, command, expected):
    (site.project / "out").mkdir(), (site.project / "out/a.pt").write_text("old")
    (site.homes / "stalled").touch()
    script = f"""
rank and write("out/a.pt", LARGE)
barrier(), pause("end"), barrier()
sizes = {{str(path): len(path.read_text()) for path in Path().rglob("*.pt")}}
assert sizes == { {path: len(text) for path, text in expected.items() if "aside" not in path} }
"""
    with running(site, script) as reach:
        reach("transfer"), time.sleep(0.5)
        while not any(site.project.glob(".arignote/arriving-*")):
            time.sleep(0.01)
        assert site.files() == {"out/a.pt": "old"}
        subprocess.run(command, shell=True, cwd=site.project, check=True)
        (site.homes / "stalled").unlink(), (site.homes / "after end").touch()
    assert site.files() == expected
    assert ("aside" in site.err) == any("aside" in path for path in expected)


def test_an_old_checkpoint_stays_until_the_new_one_is_here_and_a_line_says_why(site):
    (site.homes / "stalled").touch()
    site.customize("""
import sys
if "arignote" in sys.orig_argv:
    from arignote.ssh.sync import requests, waits
    requests.LONG_SECONDS = waits.LONG_SECONDS = 0
""")
    script = """
import posix
rank and write("1.pt", LARGE)
barrier()
rank or (write("2.pt", LARGE), write("latest", "2"), posix.unlink("1.pt"))
barrier()
assert Path(os.environ["ARIGNOTE_CONTROL"], "transfer").exists(), "the rules were not told"
"""
    with running(site, script, hosts="me@b,localhost") as reach:
        reach("transfer"), time.sleep(2)
        assert list(site.files()) == ["1.pt"]
        (site.homes / "stalled").unlink()
    assert sorted(site.files()) == ["2.pt", "aside/localhost/1.pt", "latest"]
    assert "waiting for 2.pt" in site.err and "List localhost first" in site.err


@pytest.mark.parametrize("name", ["last.pt", "temporary"])
def test_a_save_neither_waits_for_the_one_before_nor_keeps_it_from_arriving(site, name):
    (site.homes / "stalled").touch()
    script = f"""
if rank:
    write("last.pt", "1" + LARGE), pause("first")
    write({name!r}, "2" + 2 * LARGE), {name == "last.pt"} or os.replace({name!r}, "last.pt")
    pause("second")
"""
    with running(site, script) as reach:
        reach("transfer"), (site.homes / "after first").touch(), reach("second")
        (site.homes / "stalled").rename(site.homes / "stalled later")
        while not (site.project / "last.pt").exists():
            time.sleep(0.01)
        assert (site.project / "last.pt").read_text()[0] == "1"
        (site.homes / "stalled later").unlink(), (site.homes / "after second").touch()
    assert site.files() == {"last.pt": f"2{2 * LARGE}"}


def test_a_loser_delays_no_barrier(site):
    (site.homes / "stalled").touch()
    script = """
with open("a.pt", "w") as file:
    meet("opened"), file.write(f"{LARGE}{rank}")
barrier(), meet("passed"), pause("end")
"""
    with running(site, script) as reach:
        reach("end")
        (site.homes / "stalled").unlink(), (site.homes / "after end").touch()
    assert site.files() == {"a.pt": f"{LARGE}0", "aside/me@b/a.pt": f"{LARGE}1"}


SAVES = """
write(f"last/shard{rank}.pt", "1" + LARGE), barrier(), time.sleep(2), meet("trained")
"""
RESUMES = "assert open(f'last/shard{rank}.pt').read(1) == '2'"


def test_after_a_lost_host_a_start_fetches_its_shard_or_refuses(site):
    script = """
Path(os.environ["HOMES"], "stalled").touch()
write(f"last/shard{rank}.pt", "2" + LARGE), meet("saved")
rank and agent.terminate()
time.sleep(3600)
"""
    with running(site, SAVES + script, code=1):
        pass
    (site.homes / "stalled").unlink()
    _, err = site.run(RESUMES, hosts="localhost,me@c", code=2)
    assert "last/shard1.pt is from an earlier save than last/shard0.pt" in err
    assert "found last/shard1.pt on me@b, left over" in site.run(RESUMES)[1]


def test_a_file_whose_writer_was_killed_replaces_nothing(site):
    script = """
rank or write("last/shard0.pt", "2" + LARGE)
meet("saved")
if rank:
    write("closed", "whole")
    (file := open("last/shard1.pt", "wb", 0)).write(b"2"), os.kill(os.getpid(), signal.SIGKILL)
time.sleep(3600)
"""
    _, err = site.run(PRELUDE + SAVES + script, code=1)
    files = site.files()
    assert files["last/shard1.pt"] == f"1{LARGE}" and files["closed"] == "whole"
    assert files["aside/me@b/last/shard1.pt"] == "2" and "not have finished writing" in err
    assert "is from an earlier save" in site.run(RESUMES, code=2)[1]
    shutil.rmtree(site.project / "last")
    site.run("assert not os.path.exists('last')")


def test_a_file_that_was_closed_on_a_full_disk_gets_no_place(site):
    site.customize("""
def statvfs(path, real=os.statvfs):
    return os.statvfs_result([1, 1, 9, *[0] * 7]) if os.path.exists(f"{path}/a.pt") else real(path)
os.statvfs = statvfs
""")
    site.run("rank and (write('a.pt', 'half'), sys.exit(3))", code=3)
    assert site.files() == {"aside/me@b/a.pt": "half"}


def test_another_file_with_the_same_size_and_time_is_sent(site):
    for text in ("first", "other"):
        (new := site.project / "new").write_text(text)
        os.utime(new, (1e9, 1e9)), new.replace(site.project / "labels")
        site.run("assert open('labels').read() == sys.argv[1]", arguments=[text])


def test_an_edit_during_the_first_copy_is_there_when_the_workers_start(site):
    (site.project / "settings").write_text("old")
    site.customize("""
import sys
if "arignote" in sys.orig_argv:
    from pathlib import Path
    from arignote.ssh.files.mirror_set import MirrorSet
    def send(self, plain=MirrorSet.send):
        plain(self), Path("settings").write_text("new"), os.makedirs("a/b")
    MirrorSet.send = send
""")
    site.run(
        "import posix; posix.stat('a/b'); assert os.read(posix.open('settings', 0), 3) == b'new'"
    )
