"""An outside path has the working folder's contract, and its siblings stay here."""

import os
import re
import tempfile
from pathlib import Path

import pytest

from arignote.ssh.disk.listing import entry_at
from arignote.ssh.disk.privacy import why_kept_local
from arignote.ssh.disk.tree import names_in
from arignote.ssh.files.outside_roots import OutsideScan
from arignote.ssh.worker.scope import Scope

LARGE = "x" * 200_000


def make(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return root


def test_changes_take_their_places_and_nothing_beside_them_is_touched(site, disk):
    make(
        disk, {"out/old": "mine", "out/gone": "mine", "one": "mine", "far/x": "", "PRIVATE": "mine"}
    )
    (disk / "out/far").symlink_to("../far")
    script = """
out, one = map(Path, sys.argv[1:])
write(out / f"new/{rank}", str(rank))
if rank:
    write(out / "old", "of b"), os.unlink(out / "gone"), write(f"{one}.tmp", "of b")
    os.replace(f"{one}.tmp", one)
    write(out / "far/y", "of b"), write(f"{one}.index", "of b"), write(out / "../PRIVATE", "of b")
    os.symlink("../secret", out / "planted"), os.symlink("old", out / "latest")
barrier()
assert [(out / path).read_text() for path in ("new/0", "new/1", "latest")] == ["0", "1", "of b"]
assert one.read_text() == "of b" and not (out / "gone").exists()
assert not [name for name in os.listdir(f"/proc/self/root{out}") if name.startswith(".")]
"""
    _, err = site.run(script, arguments=[f"{disk}/out", f"{disk}/one"])
    assert site.files(disk) == {
        **dict.fromkeys(("out/old", "out/latest", "one", "one.index"), "of b"),
        "out/new/0": "0",
        "out/new/1": "1",
        "far/x": "",
        "PRIVATE": "mine",
    }
    assert not os.path.lexists(disk / "out/planted")
    kept = {path.name for path in site.project.glob(".arignote/aside/**/*") if not path.is_dir()}
    assert kept == {"gone", "y", "PRIVATE", "planted", "old", "one"}
    assert f"another host deleted {disk}/out/gone" in err and "that path was not passed" in err
    assert f"overwrote {disk}/one, {disk}/out/old" in err or err.count("overwrote") == 2


@pytest.mark.parametrize("hosts", ["localhost,me@b", "me@b,localhost"])
def test_a_path_that_the_run_creates_counts_with_the_names_that_extend_it(site, disk, hosts):
    make(
        disk,
        {
            "run.old.pt": "resumed",
            "run_notes": "PRIVATE",
            "running-PRIVATE": "",
            "run-PRIVATE/x": "",
        },
    )
    script = """
new, deep = sys.argv[2], Path(sys.argv[4])
assert not (os.path.lexists(new) or deep.parent.exists())
barrier()
write(f"{new}_{rank}.pt", Path(f"{new}.old.pt").read_text()), write(deep / str(rank), "x" * 200_000)
write(f"name{rank}", str(deep)), "/mirrors/" in new or (write(deep.with_name("private".upper())),
    write(f"{{new}}s/{{'private'.upper()}}"))
barrier()
assert Path(f"{new}_{1 - rank}.pt").read_text() == "resumed"
# Each worker opens the other's file under the other's name for it.
theirs = Path(Path(f"name{1 - rank}").read_text(), str(1 - rank))
assert len(theirs.read_text()) == 200_000
write(theirs.with_name(f"by name {rank}"))
setup = Path(os.environ["ARIGNOTE_CONTROL"], "files.json").read_text()
assert "private".upper() not in setup or "/mirrors/" not in new
"""
    site.run(script, hosts=hosts, arguments=["--save", f"{disk}/run", "-o", f"{disk}/a/b"])
    assert set(site.files(disk)) >= {
        "run_0.pt",
        "run_1.pt",
        "a/b/0",
        "a/b/1",
        "a/b/by name 0",
        "a/b/by name 1",
    }
    assert b"PRIVATE" not in site.traces_on()


@pytest.mark.parametrize(
    ("words", "hosts", "counts"),
    [
        (["--cache_dir", "{disk}/new"], "localhost,me@b", False),
        (["--output_dir={disk}/new"], "me@c,me@b", False),
        (["--prompt", "/no_think"], "localhost,me@b", False),
        (["{home}/new"], "me@c,me@b", True),
        (["--output_dir={disk}/new"], "localhost,me@shared", False),
    ],
)
def test_only_some_missing_paths_count(site, disk, words, hosts, counts):
    words = [word.format(disk=disk, home=site.homes / "shared") for word in words]
    out, _ = site.run("print(sys.argv[1:])", hosts=hosts, arguments=words)
    assert ("/mirrors/" in out) == counts
    assert not [*disk.iterdir(), *site.homes.glob("shared/new")]


def test_a_path_that_a_worker_has_stored_still_leads_to_its_file_in_the_next_run(site, disk):
    script = """
state, best = Path(sys.argv[2], "state"), Path(sys.argv[2], "best")
if state.exists():
    sys.exit(Path(state.read_text()).read_text() != "changed since")
barrier(), rank and (write(best), write(state, str(best)))
"""
    site.run(script, arguments=["--out", f"{disk}/runs/a"])
    (disk / "runs/a/best").write_text("changed since")
    site.run(script, arguments=["--out", f"{disk}/runs/a"])


def test_the_named_folder_may_be_replaced_or_moved_away(site, disk):
    make(disk, {"out/old": "mine"})
    script = """
out = Path(sys.argv[1])
rank and (shutil.rmtree(out), write(out / "first", "of b"))
barrier()
assert os.listdir(out) == ["first"]
barrier()
rank or (out.rename(out.with_name("Private".upper())), write(out / "second"))
barrier()
assert os.listdir(out) == ["second"]
"""
    site.run(script, arguments=[f"{disk}/out"])
    assert site.files(disk) == {"PRIVATE/first": "of b", "out/second": ""}
    assert b"PRIVATE" not in site.traces_on()


def test_a_folder_survives_its_move_into_a_place_that_another_host_has_cleared(site, disk):
    make(disk, {"out/last/old": "mine"})
    script = """
last = Path(sys.argv[1], "last")
write(f"saving{rank}/deep/shard", str(rank)), time.sleep(0.3), barrier()
rank or (shutil.rmtree(last), last.mkdir())
barrier(), shutil.move(f"saving{rank}", last / str(rank)), barrier()
assert len(list(last.glob("*/deep/shard"))) == 2
"""
    site.run(script, arguments=[f"{disk}/out"])
    assert site.files(disk) == {"out/last/0/deep/shard": "0", "out/last/1/deep/shard": "1"}


@pytest.mark.parametrize(("gb", "is_there"), [(2, True), (0.0001, False)])
def test_checkpoints_are_only_lazy_beyond_the_limit(site, disk, gb, is_there):
    make(disk, {"out/1.pt": LARGE, "out/2.pt": LARGE, "out/state.json": "{}"})
    script = f"""
import posix
assert posix.access(f"{{sys.argv[1]}}/2.pt", os.R_OK) == ({is_there} or not rank)
assert len(Path(sys.argv[1], "2.pt").read_text()) == 200_000
assert bool(rank) == ("/mirrors/" in sys.argv[1])
"""
    site.run(script, f"--set=launch.copy_gb={gb}", arguments=[f"{disk}/out"])


def test_a_folder_above_the_working_folder_leaves_that_to_its_own_cycle(site, disk):
    site.project = site.project.rename(make(disk, {"top/data": "data"}) / "top/project")
    script = """
top = Path(sys.argv[1])
write(top / f"project/{rank}", (top / "data").read_text()), barrier()
assert Path(str(1 - rank)).read_text() == "data"
assert not os.system(f"test -f '{top}/project/train.py'")
"""
    site.run(script, arguments=[".."])
    assert site.files() == {"0": "data", "1": "data"}
    assert len(list(site.homes.rglob("train.py"))) == 1


def test_a_folder_that_is_read_only_here_serves_two_runs_at_once(site, disk):
    make(disk, {"data/x": "data"})
    site.customize("""
def access(path, mode, real=os.access, **options):
    is_ours = "/only here/" in f"{path}/" and "/mirrors/" not in str(path)
    return real(path, mode, **options) and not (mode & os.W_OK and is_ours)
os.access = access
""")
    script = """
assert Path(sys.argv[1], "x").read_text() == "data"
rank and write(f"{sys.argv[1]}/index", "of b")
write(f"{os.environ['HOMES']}/both-{sys.argv[2]}-{rank}")
while len(list(Path(os.environ["HOMES"]).glob("both-*"))) < 4:
    time.sleep(0.01)
"""
    runs = [site.start(script, arguments=[f"{disk}/data", name]) for name in "12"]
    for run in runs:
        with run:
            _, err = run.communicate()
        assert run.returncode == 0 and "data/index, but that path was not passed" in err, err
    assert [path.name for path in (disk / "data").iterdir()] == ["x"]


def test_a_change_behind_a_link_gets_a_line(site, disk):
    make(disk, {"far/best": "old", "out/x": ""})
    (disk / "out/far").symlink_to("../far")
    _, err = site.run(
        "rank or write(f'{sys.argv[1]}/far/best', 'newer')", arguments=[f"{disk}/out"]
    )
    assert f"{disk}/out/far/best changed during the run, but changes behind a symlink" in err, err


def test_files_for_another_file_system_need_no_room_in_the_working_folder(site):
    script = """
if rank:
    write(f"{sys.argv[2]}/new", "x" * 200_000), write(f"{sys.argv[2]}/new", "again")
barrier()
assert not any(Path("/proc/self/cwd/.arignote").glob("arriving*"))
"""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as top:
        site.run(script, arguments=["--out", f"{top}/out"])
        assert site.files(Path(top)) == {"out/new": "again"}


def test_a_token_stays_if_its_folder_is_copied_from_the_top(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(make(tmp_path, {"token": "", "other": ""})))
    path = str(tmp_path)[1:]
    found = dict(OutsideScan(Path("/"), Scope([path])).folders())
    assert names_in(found[f"{path}/"]) == ["other"]
    assert why_kept_local(Path("/"), f"{path}/token", entry_at(tmp_path, "token"))


def test_a_host_with_other_shards_of_the_same_size_is_named(site):
    for host in ("shared", "b"):
        make(site.homes / host, {"results/shard_0.pt": "same", "results/shard_1.pt": host[0]})
    _, err = site.run("", arguments=["~/results"], code=2)
    assert "me@b has a different version of ~/results (shard_1.pt has different" in err


def test_a_host_that_mounts_the_working_folder_gets_the_cycle_for_a_copy(site, disk):
    (site.homes / "b/own-disk").unlink()
    site.customize("""
if os.environ["HOME"].endswith("/b"):
    os.path.lexists = lambda path, real=os.path.lexists: str(path)[-4:] != "/out" and real(path)
""")
    make(disk, {"out/old": ""})
    script = """
write(f"{sys.argv[1]}/{rank}"), barrier()
write(f"seen{rank}", str(os.listdir(sys.argv[1])))
assert bool(rank) == ("/mirrors/" in sys.argv[1])
"""
    site.run(script, f"--copy={disk}/out", arguments=[f"{disk}/out"])
    assert site.files()["seen0"] == site.files()["seen1"] and set(site.files(disk)) == {
        "out/old",
        "out/0",
        "out/1",
    }


def test_the_summary_names_the_directory_of_the_retrieved_files(site, disk):
    (disk / "results/run1").mkdir(parents=True)
    script = "rank and Path(sys.argv[1], 'run1/r1.txt').write_text('x')"
    _, err = site.run(script, arguments=[f"{disk}/results"])
    assert re.search(r"retrieved .*1 file in .+/results/run1 from me@b", err), err
