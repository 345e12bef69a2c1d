"""A name that extends a named path is shared as the workers use it, in every run alike."""

import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest
from limits import WAIT_SECONDS

WORDS = "--out", "{}/run"


def make(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)


def run(site, disk, script, *options, more=(), **given):
    arguments = [word.format(disk) for word in (*WORDS, *more)]
    return site.run(f"out = sys.argv[2]\n{script}", *options, arguments=arguments, **given)[1]


@pytest.mark.parametrize("exists", [False, True])
def test_not_even_a_name_leaves_unless_another_host_asks(site, disk, exists):
    make(disk, {"run PRIVATE.xlsx": "PRIVATE", "run_PRIVATE/x": "PRIVATE"})
    make(disk, {"run/old": ""} if exists else {})
    script = """
import glob, posix
if not rank:
    [Path(path).read_bytes() for path in glob.glob(f"{out} *")]
    # The user's editor has none of our patches.
    for path in (*glob.glob(f"{out} *"), f"{out}.{'private'.upper()}"):
        os.write(file := posix.open(path, os.O_WRONLY | os.O_CREAT), b"private".upper()), os.close(file)
barrier(), os.system(f": $HOME; : '{out}'*"), write(f"{out}/{rank}"), barrier()
"""  # noqa: E501
    err = run(site, disk, script)
    assert b"PRIVATE" not in site.traces_on() and "also received" not in err
    assert {"run/0", "run/1"} <= site.files(disk).keys()


def test_a_listing_sends_names_and_a_read_sends_one_file_which_a_line_names(site, disk):
    make(disk, {"run/a": "", "run_val/1": "asked", "run_val/2": "PRIVATE", "run.txt": "PRIVATE"})
    make(disk, {"running": "", "run.env": ""})
    script = """
import glob
if rank:
    assert sorted(Path(path).name for path in glob.glob(f"{out}*")) == ["run", "run.txt", "run_val"]
    assert sorted(os.listdir(f"{out}_val")) == ["1", "2"] and os.path.getsize(f"{out}.txt") == 7
    os.system(f": '{out}.txt' '{out}_val'"), os.system(": $HOME")
    assert all(path.is_file() for path in Path(f"{out}_val").iterdir())
    assert Path(f"{out}_val/1").read_text() == "asked"
"""
    err = run(site, disk, script)
    assert b"PRIVATE" not in site.traces_on() and f"me@b also received {disk}/run_val/1\n" in err


def test_opening_or_renaming_the_users_files_here_sends_nothing(site, disk):
    make(disk, {"run_meta/index.db": "", "run_meta/x": "PRIVATE", "run_old/x": "PRIVATE"})
    script = """
import sqlite3
if not rank:
    sqlite3.connect(f"{out}_meta/index.db").execute("select 1"), open(f"{out}_meta/x", "r+").close()
    os.rename(f"{out}_old", f"{out}_older")
barrier()
"""
    run(site, disk, script)
    assert b"PRIVATE" not in site.traces_on()


def test_a_search_for_the_newest_checkpoint_is_never_cut_short(site, disk):
    make(disk, {"run/a": "", "run_3.pt": "weights"})
    script = """
import posix
barrier()
assert next(n for n in range(200, 0, -1) if os.path.isfile(f"{out}_{n}.pt")) == 3
assert posix.access(f"{out}_3.pt", os.R_OK)
"""
    run(site, disk, script, hosts="localhost,me@b:2")


def test_later_runs_go_on_from_the_files_beside_the_folder(site, disk):
    script = """
state, log = Path(f"{out}_state"), Path(f"{out}.log")
if not rank:
    step = int(state.read_text()) if state.exists() else 0
    if os.path.isdir(f"{out}-last"):
        shutil.rmtree(f"{out}-before", ignore_errors=True), os.rename(f"{out}-last", f"{out}-before")
    write(f"{out}-last/weights", str(step + 1)), write(f"{out}/any"), write(state, str(step + 1))
    with log.open("a") as file:
        print(step, file=file)
    os.path.lexists(f"{out}-best") or os.symlink("run-last", f"{out}-best")
    assert Path(f"{out}-best/weights").read_text() == str(step + 1)
"""  # noqa: E501
    for _ in range(3):
        err = run(site, disk, script, hosts="me@b,localhost")
    assert site.files(disk) == {
        "run/any": "",
        "run_state": "3",
        "run-last/weights": "3",
        "run-before/weights": "2",
        "run.log": "0\n1\n2\n",
    }
    assert "two hosts" not in err and "overwrote" not in err


@pytest.mark.parametrize(("gb", "is_whole"), [(2, True), (0.0001, False)])
def test_a_folder_into_which_a_worker_writes_counts_as_named_within_the_limit(
    site, disk, gb, is_whole
):
    make(disk, {"run_data/old": "x" * 200_000})
    script = f"""
import posix
rank or write(f"{{out}}_data/new", "new")
barrier()
assert posix.access(f"{{out}}_data/new", os.R_OK)
assert posix.access(f"{{out}}_data/old", os.R_OK) == ({is_whole} or not rank)
assert len(Path(f"{{out}}_data/old").read_text()) == 200_000
"""
    err = run(site, disk, script, f"--set=launch.copy_gb={gb}")
    assert f"also received {disk}/run_data/old" in err
    assert ("is larger than launch.copy_gb" in err) != is_whole


def test_what_compiled_code_writes_comes_back_and_the_unseen_file_is_kept(site, disk):
    make(disk, {"run/a": "", "run.h5": "mine", "run_plots/PRIVATE": "PRIVATE"})
    script = """
rank and os.system(f"echo new > '{out}.h5'; {sys.executable} -SIc 'import os, sys; os.mkdir(sys.argv[1])' '{out}_plots'; echo new > '{out}_plots/1'")
"""  # noqa: E501
    err = run(site, disk, script)
    assert site.files(disk)["run.h5"] == site.files(disk)["run_plots/1"] == "new\n"
    assert "mine" in site.files().values() and f"overwrote {disk}/run.h5" in err
    assert b"PRIVATE" not in site.traces_on()


@pytest.mark.parametrize("name", ["run.log", "run.csv"])
def test_a_listed_file_is_kept_if_a_shell_appends_to_it(site, disk, name):
    make(disk, {"run/a": "", name: "mine\n"})
    script = f"""
rank and __import__("glob").glob(out + "*") and os.system(f"echo new >> '{{out}}{name[3:]}'")
"""
    err = run(site, disk, script)
    assert "mine\n" in site.files().values() and f"overwrote {disk}/{name}" in err
    assert "missing" not in err


def test_a_pattern_in_a_personal_folder_names_none_of_its_files(site, disk):
    folder = disk / "Documents"
    make(folder, {"run/a": "", "run PRIVATE.xlsx": "", "PRIVATE.pdf": ""})
    err = run(site, folder, "rank and __import__('glob').glob(out + '*')")
    assert "PRIVATE" not in err


def test_a_named_sibling_and_the_working_folder_keep_their_own_cycles(site, disk):
    make(disk, {"run/a": "", "run_best": "1"})
    site.project = site.project.rename(disk / "run_code")
    script = f"""
rank and (write(f"{{out}}_best", "2"), write("{disk}/run_code/of b"))
barrier()
assert Path(sys.argv[4]).read_text() == "2" and os.path.exists("of b")
"""
    run(site, disk, script, more=["--resume", "{}/run_best"])
    assert site.files() == {"of b": ""} and len(list(site.homes.rglob("of b"))) == 1


def test_the_siblings_of_a_link_are_not_those_of_its_target(site, disk):
    make(disk, {"real/a": "", "real_state": "PRIVATE"})
    (disk / "run").symlink_to("real")
    run(site, disk, "assert not os.path.exists(f'{out}_state')")
    # With the resolved path, a local worker finds the file too.
    script = "os.path.exists(f'{os.path.realpath(out)}_state')"
    assert "real_state" in run(site, disk, script, code=2)
    assert b"PRIVATE" not in site.traces_on()


def test_a_sibling_of_a_link_that_only_local_workers_find_stops_the_run(site, disk):
    make(disk, {"real/a": "", "run_state": "old"})
    (disk / "run").symlink_to("real")
    err = run(site, disk, "os.path.exists(f'{out}_state')", code=2)
    assert "run_state (an argument is a symlink, so its workers look for real_state" in err


def test_a_sibling_that_is_never_copied_gets_a_line(site, disk):
    make(disk, {"run/a": "", "far/x": "PRIVATE", "run_token": "PRIVATE"})
    (disk / "run_val").symlink_to("far")
    err = run(site, disk, "os.path.exists(f'{out}_val/x'), os.path.exists(f'{out}_token')")
    assert f"{disk}/run_val is not copied to me@b (symlink to an outside path). Use --copy" in err
    assert (
        "run_token is not copied to me@b (looks like a secret)" in err
        and b"PRIVATE" not in site.traces_on()
    )


@pytest.mark.parametrize(
    "commit",
    [
        "",
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in ("bd396e4a", "64c900c2", "0806e4c4", "8f141868")
        ),
    ],
)
def test_the_siblings_that_a_killed_run_has_left_come_back(site, disk, commit):
    """Release 0.9.0 had all siblings of a new path in its mirror, and other ones in its note."""
    make(disk, {"run_state": "1", "run_PRIVATE/x": "PRIVATE"})
    script = """
out, homes = sys.argv[2], Path(os.environ["HOMES"])
if rank:
    step = Path(f"{out}_state").read_text()
    names = f"{out}_state", f"{out}_last/weights", f"{out}/weights"
    os.mkdir(f"{out}_last"), os.mkdir(out)
    files = [open(name, "w") for name in names]
    (homes / "opened").touch()
    while not (homes / "stopped").exists():
        time.sleep(0.01)
    for file in files:
        file.write("2"), file.close()
    (homes / "closed").touch()
time.sleep(3600)
"""
    today = site.environment["PYTHONPATH"]
    if commit:
        command = ["git", "archive", commit, "src"]
        archive = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True)
        if archive.returncode:
            pytest.skip("needs the history of this repository")
        subprocess.run(["tar", "-x"], input=archive.stdout, cwd=site.homes, check=True)
        site.environment["PYTHONPATH"] += f":{site.homes}/src"
    with site.start(script, arguments=["--out", f"{disk}/run"]) as killed:
        wait_until(killed, (site.homes / "opened").exists)
        killed.send_signal(signal.SIGSTOP), (site.homes / "stopped").touch()
        wait_until(killed, (site.homes / "closed").exists)
        killed.kill()
    wait_until(None, lambda: not site.processes())
    assert site.files(disk)["run_state"] == "1"
    site.environment["PYTHONPATH"] = today
    shutil.rmtree(site.temporary), site.temporary.mkdir()
    run(site, disk, "assert Path(f'{out}_state').read_text() == '2'")
    files = site.files(disk)
    assert files["run_last/weights"] == files["run/weights"] == "2"
    assert b"PRIVATE\n" not in site.traces_on() + b"\n"


def wait_until(process, is_there):
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_there():
        assert time.monotonic() < deadline and (process is None or process.poll() is None)
        time.sleep(0.02)
