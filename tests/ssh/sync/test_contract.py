"""What a worker sees of another host's files, beyond the drawn programs."""

import os
import re

import pytest

LARGE = 1_100_000
PRELUDE = f"""
import posix
LARGE = "x" * {LARGE}
def has_arrived(path):
    return not posix.lstat(path).st_mode & 0o020000
"""


def run(site, script, *options, **given):
    return site.run(PRELUDE + script, *options, **given)


def test_only_a_checkpoint_is_lazy_and_only_on_another_host(site):
    (site.project / "earlier.pt").write_text("x" * LARGE)
    script = """
import glob, io, subprocess, zipfile
names = "unused", "opened", "tested", "raw", "copied", "for a program"
if rank == 0:
    [write(f"out/{name}.pt", LARGE) for name in names], write("small.pt"), write("table", LARGE)
    zipfile.ZipFile("by its contents", "w").writestr("model/data.pkl", 9 * LARGE)
else:
    write("shard.pt", LARGE)
barrier()
assert all(map(has_arrived, ["small.pt", "table", "shard.pt"]))
if rank == 1:
    assert [os.path.getsize(path) for path in glob.glob("out/*")] == [len(LARGE)] * 6
    assert all(entry.is_file() and not entry.is_symlink() for entry in os.scandir("out"))
    assert os.path.realpath("out/unused.pt").endswith("/unused.pt")
    assert len(next(os.fwalk("out"))[2]) == 6
    subprocess.run([sys.executable, "-S", "-c", ""], check=True)
    assert not any(map(has_arrived, ["earlier.pt", "by its contents", *glob.glob("out/*")]))
    assert open("out/opened.pt").read() == LARGE and os.path.isfile("out/tested.pt")
    assert io.FileIO("out/raw.pt").read(1) == b"x" and shutil.copy2("out/copied.pt", "copy")
    assert [has_arrived(f"out/{name}.pt") for name in names] == [False, *[True] * 4, False]
    os.rename("out/unused.pt", "out/renamed.pt")
    subprocess.run(["sh", "-c", "test -f 'out/for a program.pt' -a -f earlier.pt"], check=True)
barrier()
"""
    _, err = run(site, script, "--set=launch.copy_gb=0.0005")
    files = site.files()
    assert "aside" not in err and "out/unused.pt" not in files
    assert files["out/renamed.pt"] == files["copy"] == "x" * LARGE


def test_a_shell_script_finds_the_checkpoints_of_earlier_runs(site):
    (site.project / "last.pt").write_text("x" * LARGE)
    (site.project / "job.sh").write_text("#!/bin/sh\ntest -f last.pt\n")
    run(site, "assert has_arrived('last.pt') == (rank == 0)")
    run(site, "", program="job.sh")


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_loader_process_fetches_a_file_and_only_that(site, method):
    script = f"""
import multiprocessing
if __name__ == "__main__":
    with multiprocessing.get_context("{method}").Pool(2) as loaders:
        rank or (write("a.pt", LARGE), write("b.pt", LARGE))
        barrier()
        assert loaders.map(Path.read_text, [Path("a.pt")] * 2) == [LARGE] * 2
        assert loaders.apply(os.listdir) == os.listdir()
        assert rank == 0 or not has_arrived("b.pt")
    barrier()
"""
    run(site, script)


def test_compiled_code_can_write_over_an_awaited_file_but_reads_no_old_one(site):
    (site.project / "model.pt").write_text("old")
    script = """
rank or write("model.pt", LARGE)
barrier()
if rank == 1:
    try:
        posix.open("model.pt", os.O_RDONLY)
        sys.exit("it has opened an old version")
    except FileNotFoundError:
        os.write(posix.open("model.pt", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), b"of b")
    os.rename("model.pt", "moved")
    assert open("moved").read() == "of b" and os.path.getsize("moved") == 4
barrier()
assert open("moved").read() == "of b"
"""
    run(site, script)
    assert site.files() == {"moved": "of b"}


def test_a_failure_names_the_files_that_had_not_arrived(site):
    script = """
rank or (write("out/model.pt", LARGE), write(".cache/tokens"))
barrier()
if rank:
    try:
        open(".cache/tokens")
    finally:
        posix.open("out/model.pt", os.O_RDONLY)
time.sleep(3600)
"""
    _, err = run(site, script, code=1)
    assert "me@b had not fetched out/model.pt yet" in err and "could not find .cache/tokens" in err


def test_a_file_that_is_being_rewritten_arrives_whole(site):
    script = """
rank or write("a.pt", LARGE)
barrier()
if rank == 0:
    with open("a.pt", "w") as file:
        file.write("first half"), file.flush(), meet("begun"), time.sleep(0.5)
        file.write(", second half")
else:
    meet("begun")
    assert open("a.pt").read() == "first half, second half"
barrier()
"""
    run(site, script)


def test_a_file_that_stays_open_is_seen_as_it_was_at_the_barrier(site):
    script = """
import mmap
if rank == 0:
    (lines := open("lines", "w")).write("one\\n"), lines.flush()
    write("mapped", "aaaa"), time.sleep(0.05)
    mapping = mmap.mmap(os.open("mapped", os.O_RDWR), 4)
barrier()
if rank == 0:
    mapping[:] = b"bbbb"
else:
    with open("lines", "a+") as file:
        assert file.seek(0) == 0 and file.read() == "one\\n"
barrier()
assert open("mapped").read() == "bbbb"
barrier()
"""
    run(site, script)


def test_a_file_that_a_worker_has_open_is_not_taken_from_it(site):
    (site.project / "results").write_text("old ")
    script = """
with open("results", "ab") as file:
    file.write(b"of %d" % rank), meet("opened"), rank and file.close()
    barrier()
"""
    assert "localhost has results open for writing" in run(site, script)[1]
    assert site.files() == {"results": "old of 0", "aside/me@b/results": "old of 1"}


@pytest.mark.parametrize("hosts", ["localhost,me@b", "me@b,localhost", "me@b,me@c"])
def test_workers_that_keep_their_order_without_a_barrier_see_one_disk(site, hosts):
    (site.project / "split").write_text("old")
    script = """
def in_turn(first, second, count=[]):
    count.append(0)
    rank or first()
    meet(f"a{len(count)}.")
    assert rank == 0 or second(), len(count)
    meet(f"b{len(count)}.")
in_turn(lambda: write("new/a"), lambda: os.path.exists("new/a"))
in_turn(lambda: write("new/b"), lambda: sorted(os.listdir("new")) == ["a", "b"])
in_turn(lambda: write("split", "new"), lambda: open("split").read() == "new")
in_turn(lambda: os.mkdir("parts"), lambda: Path("parts/1").write_text("1"))
in_turn(lambda: os.rename("parts", "best"), lambda: not write("parts/1", "2"))
in_turn(lambda: write("gone/0"), lambda: not write("gone/1", LARGE))
in_turn(lambda: shutil.rmtree("gone"), lambda: "gone" not in os.listdir())
in_turn(lambda: write("sum", "0"), lambda: not write("sum", open("sum").read() + "1"))
for text in map(str, range(60)):
    in_turn(lambda: write("split", text), lambda: open("split").read() == text)
rank or write("ready")
while not posix.access("ready", os.F_OK):
    time.sleep(0.01)
"""
    run(site, script, hosts=hosts)
    files = {path: text for path, text in site.files().items() if text}
    assert files == {"split": "59", "best/1": "1", "parts/1": "2", "sum": "01"}


def test_a_loader_causes_few_round_trips(site):
    for number in range(300):
        (site.project / f"{number}.txt").touch()
    site.customize("""
import sys
if "arignote" in sys.orig_argv:
    from arignote.ssh.sync import for_workers, requests
    for_workers._SHARE, plain = 0, requests.Requests.catch_up
    def catch_up(*arguments, **fields):
        print("a round trip")
        return plain(*arguments, **fields)
    requests.Requests.catch_up = catch_up
""")
    script = "rank or [(open(f'{n}.txt'), os.path.exists(f'{n}.label')) for n in range(300)]"
    assert 0 < run(site, script)[0].count("a round trip") < 50


def test_each_host_can_prepare_and_rotate_its_own_files(site):
    script = """
os.mkdir("prepared"), write("prepared/data", "equal")
for step in range(4):
    os.makedirs(f"out/step{step}"), write(f"out/step{step}/{rank}")
    with open(f"out/step{step}/model.pt", "w") as file:
        meet(f"opened{step}."), file.write(f"{LARGE}{rank}")
    barrier()
    assert open(f"out/step{step}/model.pt").read() == f"{LARGE}0"
    time.sleep(0.2 * ((rank + step) % 2))
    step and shutil.rmtree(f"out/step{step - 1}")
    barrier()
assert sorted(os.listdir("out")) == ["step3"]
"""
    _, err = run(site, script)
    assert re.findall("conflicting versions of (.*) were written", err) == ["out/step3/model.pt"]
    assert {path: text[-5:] for path, text in site.files().items()} == {
        "prepared/data": "equal",
        "out/step3/model.pt": "xxxx0",
        "aside/me@b/out/step3/model.pt": "xxxx1",
        "out/step3/0": "",
        "out/step3/1": "",
    }


@pytest.mark.parametrize("hosts", ["localhost,me@b", "me@b,localhost"])
def test_hosts_can_take_turns_on_a_file(site, hosts):
    script = """
rank or write("a", "first")
barrier()
rank and write("a", "second")
barrier()
assert open("a").read() == "second"
"""
    _, err = run(site, script, hosts=hosts)
    assert site.files() == {"a": "second"} and "aside" not in err


@pytest.mark.parametrize("hosts", ["localhost,me@b", "me@b,me@c"])
def test_all_hosts_add_their_lines_to_one_log(site, hosts):
    for name in ("all.log", "own.log"):
        (site.project / name).write_text("earlier\n")
    inode = (site.project / "all.log").stat().st_ino
    script = """
logs = [open("all.log", "a"), open("emptied.log", "w")]
logs += [open("own.log", "w")] if rank else []
meet("opened")
for step in range(3):
    for log in logs:
        log.write(f"{step} of "), log.flush(), time.sleep(0.05)
        log.write(f"{rank}\\n"), log.flush()
    barrier()
assert rank or "2 of 1" in open(os.environ["HOMES"] + "/../my 'project'/own.log").read()
"""
    _, err = run(site, script, hosts=hosts)
    found = {path: sorted(text.splitlines()) for path, text in site.files().items()}
    lines = [f"{step} of {rank}" for step in range(3) for rank in range(2)]
    assert found == {"all.log": [*lines, "earlier"], "emptied.log": lines, "own.log": lines[1::2]}
    assert (site.project / "all.log").stat().st_ino == inode and "aside" not in err


def test_a_worker_here_empties_a_log_that_has_the_lines_of_another_host(site):
    script = """
rank and write("all.log", "of 1\\n")
barrier()
if rank == 0:
    assert open("all.log").read() == "of 1\\n"
    write("all.log", "of 0\\n")
"""
    run(site, script)
    assert site.files() == {"all.log": "of 0\n"}


def test_changes_without_an_event_are_found_at_a_barrier(site):
    for name in ("first", "mapped", "linked outside"):
        (site.project / name).write_text("old")
    os.link(site.project / "first", site.project / "second")
    os.link(site.project / "linked outside", site.homes / "outside")
    script = """
import mmap
mapping = rank or mmap.mmap(posix.open("mapped", os.O_RDWR), 3)
for text in ("one", "two"):
    if rank == 0:
        mapping[:] = text.encode()
        write("first", text), write(os.environ["HOMES"] + "/outside", text)
    barrier()
    for name in ("second", "mapped", "linked outside"):
        assert os.read(posix.open(name, os.O_RDONLY), 3).decode() == text, name
    barrier(), time.sleep(0.02)
"""
    run(site, script)


def test_a_restart_after_a_lost_agent_has_all_files_and_their_new_names(site):
    script = """
import psutil
if start:
    assert sorted(os.listdir("done")) == ["0", "1"] and not os.path.exists("partial")
    assert all(map(has_arrived, ["done/0", "done/1", "late", "awaited"]))
    sys.exit()
write(f"partial/{rank}", LARGE), rank or write("awaited", LARGE), barrier()
rank or os.rename("partial", "done")
barrier()
# Linux may give a signal to any thread, and prefers the one that is named.
rank and (write("late"), os.kill(psutil.Process().parents()[2].threads()[1].id, 15))
time.sleep(3600)
"""
    run(site, script, "--restarts=1")
    assert sorted(site.files()) == ["awaited", "done/0", "done/1", "late"]


def test_no_secret_reaches_a_mirror_and_no_link_leads_out(site):
    (site.project / ".env").write_text("mine")
    site.environment["HF_HOME"] = str(site.project / "hf")
    script = """
if rank == 0:
    key = "-----BEGIN PRIVATE KEY-----" + "A" * 64
    write("token.pem"), write("renamed", key), write(".ssh/config"), os.symlink("/etc", "far")
    write("hf/token"), write("wandb/settings"), write(".npmrc")
    write("public"), os.symlink("public", "near")
else:
    write(".env", "of b"), os.symlink("../..", "up"), os.symlink("/etc", "etc")
barrier()
if rank == 1:
    names = sorted(os.listdir())
    assert names == [".env", "etc", "hf", "near", "public", "train.py", "up", "wandb"]
    for name in ("token.pem", "renamed", ".ssh/config", "hf/token", "wandb/settings", ".npmrc"):
        try:
            sys.exit(open(name).name)
        except FileNotFoundError:
            print("not found")
barrier()
"""
    out, err = site.run(script, code=2)
    assert out.count("not found") == 6 and "me@b needs token.pem, which was not copied" in err
    assert (site.project / ".env").read_text() == "mine"
    assert not os.path.lexists(site.project / "up") and not os.path.lexists(site.project / "etc")
    assert "the symlink etc, up from another host points outside" in err


def test_the_workers_settings_and_another_runs_link_get_no_line(site):
    script = """
write("opt.yaml", str(rank)), write("labels/train.cache", str(rank)), write("scores", str(rank))
rank and os.symlink("/home/me/.cache/arignote/mirrors/abc-2/work/project/second", "second")
barrier()
"""
    _, err = run(site, script)
    assert "conflicting versions of scores were written" in err and "the symlink" not in err
    assert site.files()["aside/me@b/opt.yaml"] == "1" and not os.path.lexists(
        site.project / "second"
    )


def test_listings_have_the_order_of_the_first_host(site):
    site.customize("""
if os.path.exists(os.path.expanduser("~/own-disk")):
    listdir = os.listdir
    os.listdir = lambda path=".": listdir(path)[::-1]
""")
    for name in ["dog", "cat", "owl", "fish", "horse", "ant"]:
        (site.project / "classes" / name).mkdir(parents=True)
    script = """
for name in "bee yak mole newt".split():
    write(f"made/{name}{rank}")
barrier()
made = [one.name for one in Path("made").iterdir()], next(os.walk("made"))
print(os.listdir("classes"), made, rank)
"""
    first, second = sorted(run(site, script)[0].splitlines())
    assert second == f"[worker 1 on me@b] {first[:-1]}1"
    assert first.startswith(str(os.listdir(site.project / "classes")))  # noqa: PTH208


@pytest.mark.parametrize("fault", ["init1 = lambda *_: -1", "add_watch = lambda *_: 1"])
def test_without_inotify_each_barrier_looks_at_all_files(site, fault):
    site.customize(f"import ctypes\nctypes.CDLL.inotify_{fault}")
    script = "write(f'a/{rank}'), barrier(); assert sorted(os.listdir('a')) == ['0', '1']"
    assert "me@b cannot watch all directories" in run(site, script)[1]


def test_on_a_shared_disk_no_worker_waits_for_an_agent(site):
    run(
        site,
        "from arignote.ssh.worker import agent_client; assert not agent_client.find().has_copies",
        hosts="localhost,me@shared",
    )


def test_the_patches_behave_like_the_builtins(site):
    script = """
import pickle, tarfile, tempfile
class Loader:
    opener, lister = open, os.listdir
rank or write("a.pt", LARGE)
barrier()
assert pickle.loads(pickle.dumps([open, os.stat])) == [open, os.stat]
assert "a.pt" in Loader().lister(".") and os.listdir(b".")[0].decode() in os.listdir()
with tempfile.TemporaryDirectory() as folder:
    with tarfile.open(f"{folder}/a.tar", "w") as archive:
        archive.add("a.pt")
    shutil.unpack_archive(archive.name, f"{folder}/unpacked")
    assert Loader().opener(file=f"{folder}/unpacked/a.pt", mode="r").read() == LARGE
    barrier(), rank or write("b/c.pt", LARGE), barrier()
    if rank:
        shutil.move("b", folder)
        assert has_arrived(f"{folder}/b/c.pt") and os.stat in os.supports_follow_symlinks
    barrier()
"""
    run(site, script)
