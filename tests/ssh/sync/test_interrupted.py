"""The next start finds an interrupted run's files, or refuses shards that may be of two saves."""

import os
import shutil
import time
from contextlib import contextmanager, suppress

import psutil
import pytest

from arignote.ssh.disk.original import Original
from arignote.ssh.files import shards

STALLS = """
import sys, time
if "agent" in " ".join(sys.orig_argv) and os.path.exists(os.environ["HOMES"] + "/stalled"):
    from arignote.ssh.sync.service import Service
    Service.read = lambda *_: time.sleep(3600)
"""
SCRIPT = """
shard = Path(sys.argv[1], f"shard_{rank}.bin")
print(rank, "has", shard.read_text(), flush=True)
if sys.argv[2:]:
    write(shard, "2"), meet("saved"), time.sleep(3600)
"""


@contextmanager
def saving(site, folder="last"):
    """Yield when worker 0's new shard is here, and worker 1's only on b; then kill all."""
    (site.project / folder).mkdir()
    for rank in range(2):
        (site.project / folder / f"shard_{rank}.bin").write_text("1")
    site.customize(STALLS), (site.homes / "stalled").touch()
    with site.start(SCRIPT, arguments=[str(folder), "save"]) as run:
        try:
            while (
                not any(b"closed" in file.read_bytes() for file in site.homes.rglob("journal"))
                or len(list(site.homes.glob("saved*"))) < 2
            ):
                assert run.poll() is None, run.stderr.read()
                time.sleep(0.02)
            (site.homes / "stalled").unlink()
            yield
        finally:
            run.kill()
            while processes := site.processes():
                for process in processes:
                    with suppress(psutil.Error):
                        process.kill()
            shutil.rmtree(site.temporary), site.temporary.mkdir()


@pytest.mark.parametrize("is_outside", [False, True], ids=["inside", "outside"])
def test_the_files_come_back_after_a_rename_and_under_another_address(site, disk, is_outside):
    with saving(site, folder := disk / "last" if is_outside else "last"):
        pass
    site.project = site.project.rename(site.project.with_name("renamed"))
    out, _ = site.run(SCRIPT, hosts="localhost,again@b", arguments=[str(folder)])
    assert out.count("has 2") == 2 and not list(site.project.glob(".arignote/runs"))


def test_without_that_host_the_run_refuses_and_both_remedies_work(site):
    with saving(site):
        pass
    shutil.copytree(site.project, copy := site.project.with_name("copy"))
    (line,) = site.run(SCRIPT, hosts="localhost,me@c", arguments=["last"], code=2)[1].splitlines()
    assert "shards last/shard_1.bin and" in line and "may be from different saves" in line
    assert "add me@b to the --hosts option" in line

    original, site.project = site.project, copy
    line = site.run(SCRIPT, arguments=["last"], code=2)[1].strip()
    assert f"start a run from {original} once" in line
    (copy / line.rpartition("delete ")[2]).unlink()
    assert site.run(SCRIPT, arguments=["last"])[0].count("has 2") == 1

    site.project = original
    assert site.run(SCRIPT, arguments=["last"])[0].count("has 2") == 2


def test_without_shards_the_run_starts_and_a_later_one_fetches_the_files(site):
    with saving(site):
        pass
    (site.project / "last/shard_0.bin").unlink()
    site.run("", hosts="localhost,me@c")
    assert site.files() == {"last/shard_1.bin": "1"}
    for rank in range(2):
        (site.project / f"later_{rank}.pt").touch()
    site.run("", hosts="localhost,me@c")
    site.run("", hosts="localhost,again@b")
    assert site.files()["last/shard_1.bin"] == "2"


def test_a_run_with_another_new_path_leaves_the_files_where_they_are(site, disk):
    site.customize(STALLS), (site.homes / "stalled").touch()
    script = "rank and write(f'{sys.argv[2]}/only', 'of b'), time.sleep(3600)"
    with site.start(script, arguments=["--out", f"{disk}/first"]) as run:
        while not any(b"closed" in file.read_bytes() for file in site.homes.rglob("journal")):
            assert run.poll() is None, run.stderr.read()
            time.sleep(0.02)
        run.kill()
    while site.processes():
        time.sleep(0.05)
    (site.homes / "stalled").unlink()
    first, site.project = site.project, site.project.with_name("second")
    site.project.mkdir(), site.run("", arguments=["--out", f"{disk}/second"])
    site.project = first
    site.run("")
    assert site.files(disk) == {"first/only": "of b"}


def test_the_note_of_a_living_run_is_ignored(site):
    with saving(site), site.start(SCRIPT, hosts="localhost,me@c", arguments=["last"]) as second:
        _, err = second.communicate()
        assert second.returncode == 0 and len(list(site.project.glob(".arignote/runs/*"))) == 1, err


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        ("step_2/shard_1.pt", "step_2/shard_0.pt", True),
        ("rank1/model_1.pt", "rank0/model_0.pt", True),
        ("step_2/shard_1.pt", "step_3/shard_0.pt", False),
        ("checkpoint-5/rng_state_1.pth", "checkpoint-10/rng_state_0.pth", False),
        ("epoch_2.pt", "epoch_1.pt", False),
    ],
)
def test_a_step_in_a_name_is_no_rank(tmp_path, old, new, is_refused):
    for path, time_ns in ((old, 10**9), (new, 10**11)):
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).touch(), os.utime(tmp_path / path, ns=(time_ns, time_ns))
    shards.note(Original.of_working(tmp_path), {old: ("b", 10**11)})
    assert (tmp_path / ".arignote/lagging.json").exists() == is_refused
