"""Files that `.arignoteignore` excludes are never sent, and excluding them loses no data."""

import signal

import pytest

LARGE = " " * 200_000
"""Makes a `*.pt` file large enough to be downloaded on demand."""


def prepare(site, patterns, files=None):
    for path, text in {".arignoteignore": patterns, **(files or {})}.items():
        (site.project / path).parent.mkdir(parents=True, exist_ok=True)
        (site.project / path).write_text(text)


def results(site, folder=None):
    return {path: text.strip() for path, text in site.files(folder).items() if path[0] != "."}


def backups(site):
    return sorted(text for path, text in results(site).items() if path.startswith("aside/"))


def test_nothing_excluded_is_sent_whoever_wrote_it(site, disk):
    big = "SECRET" * 100_000
    prepare(site, "notes/\n*.csv\nout/\ndata/raw\n", {"notes/a": big, "in/b.csv": "SECRET"})
    (disk / "raw").write_text("SECRET"), (disk / "shared").write_text("shared")
    (disk / "alias").symlink_to(site.project / "notes/a")
    (site.project / "data").symlink_to(disk), (site.project / "link").symlink_to("notes/a")
    script = """
if rank < 2:
    write(f"out/{rank}.pt", f"writer {rank}" * 30_000), write(f"new{rank}.csv", f"writer {rank}")
barrier()
names = "link", "data/raw", "data/alias", "data/shared", "out/0.pt", "out/1.pt", "new1.csv"
write(f"seen{rank}", " ".join(filter(os.path.exists, names)))
"""
    _, err = site.run(script, "--set=launch.copy_gb=0.0005", hosts="localhost,me@b,me@c")
    assert site.files()["seen1"] == "data/shared out/1.pt new1.csv"
    assert site.files()["seen2"] == "data/shared"
    assert b"SECRET" not in site.traces_on("b") + site.traces_on("c")
    assert b"writer 0" not in site.traces_on("b") and b"writer 1" not in site.traces_on("c")
    assert "keeps these paths off the remote hosts: notes, in/b.csv, " in err


def test_a_newly_excluded_file_leaves_the_remote_cache(site):
    prepare(site, "", {"notes/a": "SECRET", "b.csv": "SECRET"})
    site.run("")
    assert b"SECRET" in site.traces_on()
    prepare(site, "notes/\n*.csv\n")
    site.run("")
    assert b"SECRET" not in site.traces_on() and results(site)["notes/a"] == "SECRET"


@pytest.mark.parametrize("hosts", ["localhost,me@b", "me@b,localhost"])
@pytest.mark.parametrize("is_symlink", [False, True])
def test_remote_shards_come_back_in_place_and_the_old_one_is_backed_up(
    site, disk, hosts, is_symlink
):
    if is_symlink:
        (site.project / "ckpt").symlink_to(disk)
    prepare(site, "ckpt/\n", {f"ckpt/{rank}.pt": f"old {rank}{LARGE}" for rank in (0, 1)})
    script = f"""
for step in range(3):
    Path(f"ckpt/{{rank}}.pt").write_text(f"new {{rank}} {{step}}" + " " * {len(LARGE)})
    barrier()
"""
    _, err = site.run(script, hosts=hosts)
    remote = hosts.split(",").index("me@b")
    assert results(site, site.project / "ckpt") == {"0.pt": "new 0 2", "1.pt": "new 1 2"}
    assert backups(site) == [f"old {remote}"]
    assert f"{remote}.pt. Because .arignoteignore kept" in err and "a worker on" not in err
    assert b"old " not in site.traces_on().replace(b"old files", b"")


def test_a_host_can_use_its_own_version_of_an_excluded_dataset(site, homes):
    homes("shared", "data/a"), homes("b", "data/a")
    (site.project / "data").symlink_to(site.homes / "shared/data")
    prepare(site, "data/\n")
    _, err = site.run("write(f'seen{rank}', Path('data/a').read_text())", arguments=["~/data"])
    assert results(site) == {"seen0": "shared", "seen1": "b"} and "--copy" not in err
    assert err.count(f"me@b will use its own version of {site.homes}/shared/data.") == 1
    assert "That path is excluded by .arignoteignore, so it was not compared" in err
    assert "cannot read it" not in err


def link_dataset(site, patterns, here, there):
    """Give both hosts a dataset in their home directory, and link `data` to the local one."""
    for host, files in (("shared", here), ("b", there)):
        for path, text in files.items():
            (file := site.homes / host / "corpus" / path).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
    (site.project / "data").symlink_to(site.homes / "shared/corpus")
    prepare(site, patterns)
    # `~/corpus` is the name under which the remote host finds its own version.
    return {"arguments": ["~/corpus"]}


@pytest.mark.usefixtures("homes")
@pytest.mark.parametrize(
    ("patterns", "here", "there", "named"),
    [
        ("*.npy", {"a.npy": "1", "sub/b.npy": "1"}, None, "a.npy, sub/b.npy"),
        ("*.npy", {"a.npy": "SECRET"}, {"a.npy": "old"}, "a.npy"),
        ("*.npy", {"a.npy": "SECRET"}, {}, "a.npy"),
        ("*.npy", {}, {"sub/a.npy": "old"}, "sub/a.npy"),
        ("data/raw/", {"raw/deep/a": "SECRET"}, {"raw/deep/a": "old", "raw/b": "old"}, "raw"),
    ],
    ids=["identical", "outdated", "only local", "only remote", "directory"],
)
def test_excluded_parts_of_a_host_s_own_dataset_are_named_but_not_compared(
    site, patterns, here, there, named
):
    same = {"labels.csv": "same"}
    given = link_dataset(site, patterns, same | here, same | (here if there is None else there))
    _, err = site.run("", **given)
    assert f"Some paths in it ({named}) are excluded by .arignoteignore, so they were not" in err
    assert "differs" not in err and "--copy" not in err and b"SECRET" not in site.traces_on()


@pytest.mark.usefixtures("homes")
def test_the_other_files_of_a_partly_excluded_dataset_are_still_compared(site):
    files = {"a.npy": "1", "labels.csv": "new"}
    given = link_dataset(site, "*.npy", files, files | {"labels.csv": "old"})
    assert "(labels.csv has different contents). Add --copy" in site.run("", **given)[1]
    _, err = site.run("assert Path('data/labels.csv').read_text() == 'new'", "--copy=~/corpus")
    assert "will use its own version" not in err


@pytest.mark.usefixtures("homes")
def test_a_file_that_is_no_longer_excluded_is_compared_despite_cached_hashes(site):
    given = link_dataset(site, "*.npy", {"a.npy": "1", "b": "1"}, {"a.npy": "2", "b": "1"})
    assert "differs" not in site.run("", **given)[1]
    prepare(site, "notes/")
    _, err = site.run("", **given)
    assert "(a.npy has different contents)" in err and "not compared" not in err


@pytest.mark.usefixtures("homes")
def test_an_excluded_argument_that_a_host_has_itself_is_named(site):
    link_dataset(site, "*.npy", {"a.npy": "1"}, {"a.npy": "2"})
    _, err = site.run("", arguments=["~/corpus/a.npy"])
    assert f"me@b will use its own version of {site.homes}/shared/corpus/a.npy. That path" in err


@pytest.mark.usefixtures("homes")
@pytest.mark.parametrize("others", [[], ["~/corpus/sub"]])
def test_a_copy_hides_a_host_s_own_version_of_an_excluded_argument(site, others):
    files = {"sub/a.npy": "1", "sub/labels.csv": "same"}
    link_dataset(site, "*.npy", files, files | {"sub/a.npy": "old"})
    script = "assert Path(sys.argv[1]).expanduser().exists() == (rank == 0)"
    _, err = site.run(script, "--copy=~/corpus", arguments=["~/corpus/sub/a.npy", *others])
    assert "the argument ~/corpus/sub/a.npy is excluded" in err and "own version" not in err


@pytest.mark.usefixtures("homes")
def test_a_host_can_read_an_excluded_argument_in_its_own_dataset(site):
    link_dataset(site, "*.npy", {"a.npy": "1"}, {"a.npy": "old"})
    _, err = site.run("Path('data/a.npy').read_text()", arguments=["~/corpus", "data/a.npy"])
    assert "Some paths in it (a.npy) are excluded" in err and "cannot read it" not in err
    (site.homes / "b/corpus/a.npy").unlink()
    assert "cannot read it" in site.run("", arguments=["~/corpus", "data/a.npy"])[1]


@pytest.mark.parametrize("patterns", ["*.npy", "data"])
def test_a_shared_dataset_is_not_claimed_to_be_a_host_s_own(site, patterns):
    (dataset := site.project.parent / "mounted").mkdir()
    (dataset / "a.npy").touch(), (dataset / "labels.csv").touch()
    (site.project / "data").symlink_to(dataset)
    prepare(site, patterns)
    site.customize("""
def lexists(path, hides=os.path.lexists):
    return os.path.exists(path) if "/mounted/" in str(path) else hides(path)
os.path.lexists = lexists
""")
    assert "its own version" not in site.run("")[1]
    # On a read-only mount, the launcher cannot create the file that would reveal the sharing.
    site.customize("""
def access(path, mode, real=os.access, **options):
    return real(path, mode, **options) and not (mode & os.W_OK and str(path).endswith("/mounted"))
os.access = access
""")
    assert f"its own version of {dataset}, unless the hosts share it" in site.run("")[1]


RESTART_WARNING = (
    "which is excluded by .arignoteignore, so the workers on me@b cannot read it after a restart"
)


@pytest.mark.parametrize(
    ("patterns", "script", "named"),
    [
        ("out/", "[write(f'out/{name}.pt') for name in 'aab']", "out/a.pt"),
        ("*.ckpt", "rank and (write('tmp'), os.replace('tmp', 'last.ckpt'))", "last.ckpt"),
        ("*.json", "rank or write('out/checkpoint-3/state.json')", "out/checkpoint-3/state.json"),
        ("checkpoints", "rank or write('checkpoints/latest')", "checkpoints/latest"),
    ],
)
def test_with_restarts_an_excluded_checkpoint_gets_one_warning(site, patterns, script, named):
    prepare(site, patterns)
    _, err = site.run(script, "--restarts=1")
    assert f"{named}, {RESTART_WARNING}. If that file is a checkpoint, " in err
    assert err.count(RESTART_WARNING) == 1


@pytest.mark.parametrize(
    ("patterns", "top"), [("cache/\nout/", ""), ("*.pt", ""), ("cache/\nout/", "work/")]
)
def test_an_excluded_cache_does_not_use_up_the_warning_about_checkpoints(site, patterns, top):
    prepare(site, patterns)
    script = f"""
from itertools import product
for letters in product("abcdefghijk", repeat=3) if rank == 0 else ():
    write(f"{top}cache/{{''.join(letters)}}.pt")
rank or (write("{top}cache/train/features.pt"), write("{top}out/ckpt.pt"))
"""
    _, err = site.run(script, "--restarts=1")
    assert f"{top}out/ckpt.pt, {RESTART_WARNING}" in err and err.count(RESTART_WARNING) == 2


def test_the_warnings_about_excluded_checkpoints_are_limited(site):
    prepare(site, "*.pt")
    _, err = site.run("rank or [write(f'{name}/a.pt') for name in 'abcdefgh']", "--restarts=1")
    assert err.count(RESTART_WARNING) == 5


@pytest.mark.usefixtures("homes")
@pytest.mark.parametrize(
    ("patterns", "arguments"), [("out/", ["~/out"]), ("*.pt", ["~/out", "~/out/run"])]
)
def test_an_empty_directory_on_a_host_gets_the_restart_warning(site, patterns, arguments):
    for host in ("shared", "b"):
        (site.homes / host / "out/run").mkdir(parents=True)
    (site.project / "out").symlink_to(site.homes / "shared/out")
    prepare(site, patterns)
    _, err = site.run("rank or write('out/run/a.pt')", "--restarts=1", arguments=arguments)
    assert f"out/run/a.pt, {RESTART_WARNING}" in err


def test_with_restarts_a_checkpoint_behind_an_excluded_symlink_gets_a_warning(site, disk):
    (site.project / "out").symlink_to(disk)
    prepare(site, "out")
    _, err = site.run("rank and write('out/a.pt')", "--restarts=1")
    assert f"{disk}/a.pt, {RESTART_WARNING}" in err


def test_with_restarts_the_trainer_s_excluded_output_dir_gets_a_warning_before_any_save(site):
    trainer = "class Trainer:\n    def train(self, resume_from_checkpoint=None): pass"
    prepare(site, "outputs/", {"transformers/__init__.py": "", "transformers/trainer.py": trainer})
    script = """
from types import SimpleNamespace
from arignote.ssh.worker import checkpoint_paths, paths
checkpoint_paths.watch_trainer(paths.paths().real)  # The real `import torch` does this.
from transformers.trainer import Trainer
Trainer.args = SimpleNamespace(output_dir="outputs")
Trainer().train()
"""
    _, err = site.run(script, "--restarts=1")
    assert err.count(f"saves to outputs, {RESTART_WARNING}. If --restarts") == 1


@pytest.mark.parametrize(
    ("patterns", "options"), [("out/", []), ("*.log\n*.tmp\n*.png", ["--restarts=1"])]
)
def test_no_restart_warning_without_restarts_or_for_other_files(site, patterns, options):
    prepare(site, patterns)
    script = """
if rank == 0:
    write("out/checkpoint-1/a.log"), write("out/checkpoint-1/a.png")
    write("out/checkpoint.pt.tmp"), os.replace("out/checkpoint.pt.tmp", "out/checkpoint.pt")
"""
    assert RESTART_WARNING not in site.run(script, *options)[1]


def test_a_remote_write_replaces_a_file_of_this_run_without_a_backup(site):
    prepare(site, "out/\n")
    script = """
rank or write("out/deep/a", "first")
barrier()
rank and write("out/deep/a", "second")
rank and write("out/b", "first")
barrier()
rank or write("out/b", "second")
barrier()
rank and write("stale", str(os.path.exists("out/b")))
write("out/same", "equal")
"""
    _, err = site.run(script)
    expected = {"out/deep/a": "second", "out/b": "second", "out/same": "equal", "stale": "False"}
    assert results(site) == expected and "conflict" not in err


def test_remote_appends_never_replace_the_local_file(site):
    prepare(site, "out/\n", {"out/a.bin": "old", "out/a.csv": "old\n", "out/a.log": "old log\n"})
    script = """
if rank:
    for name, mode, data in ("a.bin", "ab", b"new"), ("a.csv", "a", "new\\n"), ("a.log", "w", "new\\n"):
        with open(f"out/{name}", mode) as file:
            file.write(data)
"""  # noqa: E501
    site.run(script)
    assert results(site, site.project / "out") == {
        "a.bin": "old",
        "a.csv": "old\nnew",
        "a.log": "new",
    }
    assert backups(site) == ["new", "old log"]


def test_a_remote_shell_s_append_does_not_destroy_a_file_of_this_run(site):
    prepare(site, "out/\n")
    script = """
rank or write("out/a.csv", "header")
barrier()
if rank:
    os.makedirs("out", exist_ok=True)
    os.system("echo row >> out/a.csv")
barrier()
"""
    _, err = site.run(script)
    assert results(site)["out/a.csv"] == "row" and backups(site) == ["header"]
    assert "conflicting versions of out/a.csv" in err


def test_remote_workers_can_write_into_a_directory_that_rank_0_created(site):
    prepare(site, "out/\n")
    script = """
rank or [os.makedirs(f"out/{name}") for name in "abc"]
barrier()
Path(f"out/a/{rank}").write_text("a"), os.mkdir(f"out/b/{rank}")
assert os.path.isdir("out/c")
"""
    assert "cannot see" not in site.run(script)[1]
    assert results(site) == {"out/a/0": "a", "out/a/1": "a"}
    assert sorted(path.name for path in site.project.glob("out/b/*")) == ["0", "1"]


@pytest.mark.parametrize(
    ("lookup", "named"),
    [
        ("os.path.exists('ckpt/a.pt')", "ckpt/a.pt"),
        ("os.path.exists('ckpt/other.pt')", "ckpt/a.pt"),
        ("list(Path('ckpt').glob('*'))", "ckpt"),
        ("os.listdir('saves')", "saves/c.pt"),
        ("os.listdir('.')", "d.pt"),
    ],
)
def test_after_a_missed_checkpoint_local_overwrites_and_deletions_are_backed_up(
    site, lookup, named
):
    old = {path: f"old {path}" for path in ("ckpt/a.pt", "ckpt/sub/b", "saves/c.pt", "d.pt")}
    prepare(site, "ckpt/\n*.pt\n", old)
    script = f"""
{lookup}
barrier()
for step in range(2 * (rank == 0)):
    write("ckpt/a.pt", "new"), write("tmp", "new"), os.replace("tmp", "d.pt")
    shutil.rmtree("ckpt/sub"), write("ckpt/sub/b", "new")
    os.remove("saves/c.pt"), write("saves/c.pt", "new")
"""
    _, err = site.run(script)
    assert f"a worker on me@b cannot see {named} (excluded by .arignoteignore)" in err
    assert backups(site) == sorted(old.values())


def test_after_a_missed_checkpoint_a_directory_that_is_renamed_and_deleted_is_backed_up(site):
    prepare(site, "ckpt/\n", {"ckpt/a.pt": "old", "ckpt/train.log": "old log"})
    script = """
os.path.exists("ckpt/a.pt")
barrier()
if rank == 0:
    os.rename("ckpt", "previous"), write("ckpt/a.pt", "new"), shutil.rmtree("previous")
"""
    site.run(script)
    assert results(site)["ckpt/a.pt"] == "new" and backups(site) == ["old", "old log"]


def test_an_excluded_argument_is_named_and_protected(site):
    prepare(site, "ckpt/\n", {"ckpt/a.pt": "old"})
    _, err = site.run("rank or write('ckpt/a.pt', 'new')", arguments=["--resume=ckpt/a.pt"])
    assert "the argument ckpt/a.pt is excluded by .arignoteignore" in err
    assert backups(site) == ["old"]


def test_a_remote_worker_can_rename_a_checkpoint_to_an_excluded_name_and_back(site):
    prepare(site, "*.old\n", {"a.pt": f"weights{LARGE}"})
    script = """
if rank:
    os.rename("a.pt", "a.old")
    assert Path("a.old").read_text().strip() == "weights"
barrier()
rank and os.rename("a.old", "b.pt")
barrier()
"""
    site.run(script)
    assert results(site) == {"b.pt": "weights"}


def test_a_remote_rename_of_a_parent_leaves_excluded_files_with_a_warning(site):
    prepare(site, "*.pt\n", {"run/deep/a.pt": "weights", "run/b": "b"})
    _, err = site.run("rank and os.rename('run', 'moved')\nbarrier()")
    assert results(site) == {"run/deep/a.pt": "weights", "moved/b": "b"}
    assert "cannot see run/deep/a.pt" in err


@pytest.mark.parametrize("patterns", ["ckpt/\n", ""], ids=["excluded", "newly excluded"])
def test_a_killed_run_s_shard_comes_back_in_place(site, wait_until, patterns):
    prepare(site, patterns, {"ckpt/1.pt": "old"})
    script = """
Path(os.environ["HOMES"], f"ready{rank}").touch()
while not Path(os.environ["HOMES"], "go").exists():
    time.sleep(0.01)
if rank:
    import posix
    file = posix.open("ckpt/1.pt", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.write(file, b"new"), os.close(file)
    Path(os.environ["HOMES"], "written").touch()
time.sleep(3600)
"""
    with site.start(f"rank and os.makedirs('ckpt', exist_ok=True)\n{script}") as run:
        wait_until(lambda: len(list(site.homes.glob("ready*"))) == 2, "the workers' start")
        run.send_signal(signal.SIGSTOP)
        (site.homes / "go").touch()
        wait_until((site.homes / "written").exists, "the write")
        run.kill()
    wait_until(lambda: not site.processes(), "the workers' end")
    assert results(site)["ckpt/1.pt"] == "old"
    prepare(site, "ckpt/\n")
    with site.start("") as run:
        err = run.communicate()[1]
    assert run.returncode == 0, err
    assert results(site)["ckpt/1.pt"] == "new" and backups(site) == ["old"]
    assert not (site.mirror() / "ckpt").exists()


@pytest.mark.parametrize(
    ("patterns", "options", "given", "message"),
    [
        ("*.py", [], {}, "cannot run train.py on me@b, because the file is excluded"),
        ("*.sh", [], {"program": "sh", "arguments": ["go.sh"]}, "cannot run go.sh on me@b"),
        ("go.py", [], {"program": "python", "arguments": ["-u", "-m", "go"]}, "cannot run go.py"),
        ("go.py", [], {"program": "python", "arguments": ["-X", "dev", "go.py"]}, "run go.py on"),
        ("data/", ["--copy=data"], {}, "data is excluded by .arignoteignore"),
        ("a\\b", [], {}, "line 1 of .arignoteignore is not a valid pattern"),
        ("", ["--set=launch.copy_gb=0.000001"], {}, "does not need in .arignoteignore"),
    ],
)
def test_mistakes_stop_the_run_before_anything_is_sent(
    site, disk, patterns, options, given, message
):
    prepare(site, patterns, {"go.sh": "SECRET", "go.py": "SECRET"})
    (site.project / "data").symlink_to(disk)
    assert message in site.run("", *options, code=2, **given)[1]
    assert b"SECRET" not in site.traces_on()
