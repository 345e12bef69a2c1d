"""What a worker sees of another host's files, beyond the drawn programs."""

import os
import re

import pytest

LARGE = 300_000
PRELUDE = f"""
import posix
LARGE = "x" * {LARGE}
def has_arrived(path):
    return not posix.lstat(path).st_mode & 0o020000
"""


def run(site, script, *options, **given):
    return site.run(PRELUDE + script, *options, **given)


def test_a_large_file_travels_only_when_it_is_used(site):
    script = """
import glob, subprocess
names = "unused", "opened", "tested", "for a program"
for name in names if rank == 0 else ():
    write(f"out/{name}", LARGE), write("small", "s"), write("train.log", "l")
barrier()
if rank == 1:
    assert has_arrived("small") and not has_arrived("train.log")
    assert [os.path.getsize(one) for one in glob.glob("out/*")] == [len(LARGE)] * 4
    assert all(one.is_file() and not one.is_symlink() for one in os.scandir("out"))
    assert os.path.realpath("out/unused").endswith("/unused")
    assert max(glob.glob("out/*"), key=os.path.getctime)
    assert not any(has_arrived(f"out/{name}") for name in names)
    assert open("out/opened").read() == LARGE and os.path.isfile("out/tested")
    assert [has_arrived(f"out/{name}") for name in names] == [False, True, True, False]
    os.rename("out/unused", "out/renamed"), os.remove("out/renamed")
    subprocess.run(["sh", "-c", "test -f 'out/for a program'"], check=True)
barrier()
"""
    run(site, script)
    assert sorted(site.files()) == [
        "out/for a program",
        "out/opened",
        "out/tested",
        "small",
        "train.log",
    ]


def test_all_that_is_written_before_the_first_step_travels_at_once(site):
    run(site, "rank or write('a', LARGE); barrier(has_trained=False); assert has_arrived('a')")


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_loader_process_fetches_a_file_and_only_that(site, method):
    script = f"""
import multiprocessing
if __name__ == "__main__":
    with multiprocessing.get_context("{method}").Pool(2) as loaders:
        rank or (write("a", LARGE), write("b", LARGE))
        barrier()
        assert loaders.map(Path.read_text, [Path("a")] * 2) == [LARGE] * 2
        assert loaders.apply(os.listdir) == os.listdir()
        assert rank == 0 or not has_arrived("b")
    barrier()
"""
    run(site, script)


def test_compiled_code_can_write_over_an_awaited_file_but_reads_no_old_one(site):
    (site.project / "model").write_text("old")
    script = """
rank or write("model", LARGE)
barrier()
if rank == 1:
    try:
        posix.open("model", os.O_RDONLY)
        sys.exit("it has opened an old version")
    except FileNotFoundError:
        os.write(posix.open("model", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), b"of b")
    os.rename("model", "moved")
    assert open("moved").read() == "of b" and os.path.getsize("moved") == 4
barrier()
assert open("moved").read() == "of b"
"""
    assert "me@b has created moved with compiled code" in run(site, script)[1]
    assert site.files() == {"moved": "of b", "aside/localhost/model": "x" * LARGE}


def test_a_failure_names_the_files_that_had_not_arrived(site):
    script = """
rank or (write("out/model", LARGE), write(".cache/tokens"))
barrier()
if rank:
    try:
        open(".cache/tokens")
    finally:
        posix.open("out/model", os.O_RDONLY)
time.sleep(100)
"""
    _, err = run(site, script, code=1)
    assert "me@b had not fetched out/model yet" in err and "has missed .cache/tokens" in err


def test_a_file_that_is_being_rewritten_arrives_whole(site):
    script = """
rank or write("a", LARGE)
barrier()
if rank == 0:
    with open("a", "w") as file:
        file.write("first half"), file.flush(), meet("begun"), time.sleep(0.5)
        file.write(", second half")
else:
    meet("begun")
    assert open("a").read() == "first half, second half"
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
with open("results", "a") as file:
    file.write(f"of {rank}"), rank and file.flush()
    barrier()
"""
    run(site, script)
    assert site.files() == {"results": "old of 0", "aside/me@b/results": "old of 1"}


def test_changes_appear_only_at_their_barrier_or_at_an_open_that_would_fail(site):
    (site.project / "old").write_text("old")
    script = """
from arignote.ssh.worker.agent_client import find
def enter():
    return find().ask("enter", group="g", members=[0, 1], rank=rank)
def leave(number):
    find().ask("leave", group="g", number=number, has_trained=True)
first = enter()
meet("first")
if rank == 0:
    leave(first), os.remove("old"), write("new/a", "A"), write("new/b")
    second = enter()
    meet("ahead")
else:
    meet("ahead"), leave(first)
    assert os.path.exists("old") and not os.path.exists("new")
    assert open("new/a").read() == "A" and os.listdir("new") == ["a"]
    second = enter()
meet("second"), leave(second)
assert not os.path.exists("old") and sorted(os.listdir("new")) == ["a", "b"]
"""
    run(site, script)


def test_only_the_hosts_of_the_members_take_part(site):
    script = """
write(f"of {rank}")
rank < 2 and barrier([0, 1])
meet("done", 3)
print(f"{rank} sees", *sorted(Path().glob("of *")))
"""
    out, _ = run(site, script, hosts="localhost,me@b,me@c")
    assert out.count("of 0 of 1\n") == 2 and "me@c] 2 sees of 2\n" in out


def test_a_read_of_a_file_that_was_already_replaced_gets_a_line(site):
    for name in ("split", "equal", "read before", "not read"):
        (site.project / name).write_text("old")
    script = """
open("read before").read(), meet("read"), time.sleep(0.1)
for name in ("split", "read before", "not read") if rank == 0 else ():
    write(name, "new"), write("equal", "old")
time.sleep(0.1), meet("written")
open("split").read(), open("equal").read()
"""
    _, err = run(site, script)
    assert re.findall("on me@b has read its own version of (.*), which localhost", err) == ["split"]


def test_each_host_can_prepare_and_rotate_its_own_files(site):
    script = """
os.mkdir("prepared"), write("prepared/data", "equal"), write("out/train.log", f"of {rank}")
for step in range(4):
    write(f"out/step{step}/model", f"{LARGE}{rank}"), write(f"out/step{step}/{rank}")
    barrier()
    assert open(f"out/step{step}/model").read() == f"{LARGE}{rank}"
    step and shutil.rmtree(f"out/step{step - 1}")
    barrier()
assert sorted(os.listdir("out")) == ["step3", "train.log"]
"""
    _, err = run(site, script)
    assert re.findall("have written (.*); the other", err) == ["out/step3/model"]
    assert {path: text[-5:] for path, text in site.files().items()} == {
        "prepared/data": "equal",
        "out/train.log": "of 0",
        "aside/me@b/out/train.log": "of 1",
        "out/step3/model": "xxxx0",
        "aside/me@b/out/step3/model": "xxxx1",
        "out/step3/0": "",
        "out/step3/1": "",
    }


@pytest.mark.parametrize("hosts", ["localhost,me@b", "me@b,localhost"])
def test_a_host_keeps_what_it_has_written_and_the_first_one_wins(site, hosts):
    script = """
rank or write("a", "first")
barrier()
rank and write("a", "second")
barrier()
assert open("a").read() == ["first", "second"][rank]
"""
    _, err = run(site, script, hosts=hosts)
    second = hosts.split(",")[1]
    assert site.files() == {"a": "first", f"aside/{second}/a": "second"}
    assert "has read its own version of a" in err and "have written a;" in err


@pytest.mark.parametrize("hosts", ["localhost,me@b", "me@b,localhost"])
def test_a_removal_spares_what_its_host_could_not_see(site, hosts):
    (site.project / "edited").write_text("old")
    script = """
os.makedirs("runs/a", exist_ok=True)
barrier()
rank or (write("runs/a/model", "m"), write("edited", "new"))
meet("written")
rank and (shutil.rmtree("runs"), os.remove("edited"))
barrier()
assert open("runs/a/model").read() == "m" and open("edited").read() == "new"
"""
    run(site, script, hosts=hosts)
    assert site.files() == {"runs/a/model": "m", "edited": "new"}


def test_the_old_version_stays_aside_until_the_new_one_has_arrived(site):
    (site.project / "model").write_text("good")
    script = """
import psutil
rank and write("model", LARGE)
barrier()
if rank == 0:
    assert [one.read_text() for one in Path(".arignote/aside").glob("*/*/model")] == ["good"]
    assert ".arignote" not in os.listdir()
meet("seen")
rank and psutil.Process().parents()[2].terminate()
time.sleep(100)
"""
    _, err = run(site, script, code=1)
    assert site.files() == {"model": "good"} and "has not come back" in err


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
rank and (write("late"), psutil.Process().parents()[2].terminate())
time.sleep(100)
"""
    run(site, script, "--restarts=1")
    assert sorted(site.files()) == ["awaited", "done/0", "done/1", "late"]


def test_no_secret_reaches_a_mirror_and_no_link_leads_out(site):
    (site.project / ".env").write_text("mine")
    script = """
if rank == 0:
    key = "-----BEGIN PRIVATE KEY-----" + "A" * 64
    write("token.pem"), write("renamed", key), write(".ssh/config"), os.symlink("/etc", "far")
    write("public"), os.symlink("public", "near")
else:
    write(".env", "of b"), os.symlink("../..", "up"), os.symlink("/etc", "etc")
barrier()
if rank == 1:
    assert sorted(os.listdir()) == [".env", "etc", "near", "public", "train.py", "up"]
    for name in ("token.pem", "renamed", ".ssh/config"):
        try:
            sys.exit(open(name).name)
        except FileNotFoundError:
            pass
barrier()
"""
    _, err = run(site, script)
    assert (site.project / ".env").read_text() == "mine"
    assert not os.path.lexists(site.project / "up") and not os.path.lexists(site.project / "etc")
    assert "a link from another host leads out of this folder: etc, up" in err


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


def test_without_inotify_each_barrier_looks_at_all_files(site):
    site.customize("import ctypes\nctypes.CDLL.inotify_init1 = lambda *_: -1")
    script = "write(f'a/{rank}'), barrier(); assert sorted(os.listdir('a')) == ['0', '1']"
    assert "me@b cannot watch all folders" in run(site, script)[1]


def test_on_a_shared_disk_nothing_is_patched(site):
    run(
        site,
        "assert os.stat is posix.stat and open.__module__ != __name__",
        hosts="localhost,me@shared",
    )


def test_the_patches_behave_like_the_builtins(site):
    script = """
import pickle, tarfile, tempfile
class Loader:
    opener, lister = open, os.listdir
rank or write("a.txt", LARGE)
barrier()
assert pickle.loads(pickle.dumps([open, os.stat])) == [open, os.stat]
assert "a.txt" in Loader().lister(".") and os.listdir(b".")[0].decode() in os.listdir()
with tempfile.TemporaryDirectory() as folder:
    with tarfile.open(f"{folder}/a.tar", "w") as archive:
        archive.add("a.txt")
    shutil.unpack_archive(archive.name, f"{folder}/unpacked")
    assert Loader().opener(file=f"{folder}/unpacked/a.txt", mode="r").read() == LARGE
    barrier(), rank or write("b/c", LARGE), barrier()
    if rank:
        shutil.move("b", folder)
        assert has_arrived(f"{folder}/b/c") and os.stat in os.supports_follow_symlinks
    barrier()
"""
    run(site, script)
