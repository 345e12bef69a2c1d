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
    options = [f"--no-copy={path}" for path in ("notes", "link", "data/raw", "out", "new1.csv")]
    _, err = site.run(script, *options, "--set=launch.copy_gb=0.0005", hosts="localhost,me@b,me@c")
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


@pytest.mark.parametrize("arguments", [["~/data"], ["~/data/a"]])
def test_a_different_version_of_an_excluded_dataset_needs_no_copy(site, homes, arguments):
    homes("shared", "data/a"), homes("b", "data/a")
    (site.project / "data").symlink_to(site.homes / "shared/data")
    prepare(site, "data/\n")
    script = "write(f'seen{rank}', Path(sys.argv[1], '' if 'a/a' in sys.argv[1] else 'a')"
    script += ".expanduser().read_text())"
    _, err = site.run(script, arguments=arguments, code=2)
    how = "a has different contents" if arguments == ["~/data"] else "its contents differ"
    assert f"({how})" in err and f"add --no-copy {arguments[0]}" in err
    assert " --copy" not in err and not results(site)
    site.run(script, "--no-copy=~/data", arguments=arguments)
    assert results(site) == {"seen0": "shared", "seen1": "b"}
    (site.homes / "b/data/a").write_text("shared")
    site.run(script, arguments=arguments)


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
        ("*.npy", {"a.npy": "1", "sub/b.npy": "1"}, None, ""),
        ("*.npy", {"a.npy": "SECRET"}, {"a.npy": "old123"}, "a.npy has different contents"),
        ("*.npy", {"XSECRETX.npy": "SECRET", "XSECRETX/a.npy": ""}, {}, ""),
        ("*.npy", {}, {"sub/a.npy": "old"}, "sub/a.npy exists only on that host"),
        ("data/raw/", {"raw/deep/a": "SECRET"}, {"raw/deep/a": "old"}, "raw/deep/a has different"),
        ("data", {"XSECRETX/a": "SECRET"}, {}, "XSECRETX/a is missing on that host"),
    ],
    ids=["identical", "outdated", "only local", "only remote", "directory", "incomplete"],
)
def test_excluded_parts_of_a_host_s_own_dataset_are_compared(site, patterns, here, there, named):
    same = {"labels.csv": "same"}
    given = link_dataset(site, patterns, same | here, same | (here if there is None else there))
    _, err = site.run("", **given, code=2 if named else 0)
    assert named in err and ("--no-copy ~/corpus" in err) == bool(named)
    assert " --copy" not in err and b"SECRET" not in site.traces_on()


@pytest.mark.usefixtures("homes")
def test_the_other_files_of_a_partly_excluded_dataset_can_be_copied(site):
    files = {"a.npy": "1", "labels.csv": "new"}
    given = link_dataset(site, "*.npy", files, files | {"labels.csv": "old"})
    _, err = site.run("", **given, code=2)
    assert "(labels.csv has different contents)" in err and "Add --copy ~/corpus" in err
    site.run("assert Path('data/labels.csv').read_text() == 'new'", "--copy=~/corpus")


@pytest.mark.usefixtures("homes")
def test_a_file_that_is_no_longer_excluded_is_compared_despite_cached_hashes(site):
    given = link_dataset(site, "*.npy", {"a.npy": "1", "b": "1"}, {"b": "1"})
    site.run("", **given)
    prepare(site, "notes/")
    assert "(a.npy is missing on that host)" in site.run("", **given, code=2)[1]


@pytest.mark.usefixtures("homes")
@pytest.mark.parametrize("others", [[], ["~/corpus/sub"]])
def test_a_copy_hides_a_host_s_own_version_of_an_excluded_argument(site, others):
    files = {"sub/a.npy": "1", "sub/labels.csv": "same"}
    link_dataset(site, "*.npy", files, files | {"sub/a.npy": "old"})
    script = "print(rank, Path(sys.argv[1]).expanduser().exists())"
    arguments = ["~/corpus/sub/a.npy", *others]
    out, err = site.run(script, "--copy=~/corpus", arguments=arguments, code=2)
    assert "0 True" in out and "1 False" in out and "me@b needs ~/corpus/sub/a.npy" in err
    assert "the argument ~/corpus/sub/a.npy is excluded" in err and "different version" not in err


@pytest.mark.usefixtures("homes")
def test_a_host_can_read_an_excluded_argument_in_its_own_dataset(site):
    link_dataset(site, "*.npy", {"a.npy": "1"}, {"a.npy": "1"})
    _, err = site.run("Path('data/a.npy').read_text()", arguments=["~/corpus", "data/a.npy"])
    assert "cannot read it" not in err
    (site.homes / "b/corpus/a.npy").unlink()
    assert "cannot read it" in site.run("", arguments=["~/corpus", "data/a.npy"])[1]


@pytest.mark.parametrize(
    ("patterns", "options", "settings", "code"),
    [
        ("outputs/", ["--restarts=1"], "save_strategy='steps', load_best_model_at_end=False", 2),
        ("outputs/", [], "save_strategy='steps', load_best_model_at_end=True", 2),
        ("outputs/", [], "save_strategy='steps', load_best_model_at_end=False", 0),
        ("outputs/", ["--restarts=1"], "save_strategy='no', load_best_model_at_end=False", 0),
        ("*.log", ["--restarts=1"], "save_strategy='steps', load_best_model_at_end=True", 0),
    ],
)
def test_the_run_stops_if_the_trainer_must_load_from_an_excluded_output_dir(
    site, patterns, options, settings, code
):
    trainer = "class Trainer:\n    def train(self, resume_from_checkpoint=None): pass"
    prepare(site, patterns, {"transformers/__init__.py": "", "transformers/trainer.py": trainer})
    script = f"""
from types import SimpleNamespace
from arignote.ssh.worker import checkpoint_paths, paths
checkpoint_paths.watch_trainer(paths.paths().real)  # The real `import torch` does this.
from transformers.trainer import Trainer
Trainer.args = SimpleNamespace(output_dir="outputs", {settings})
Trainer().train()
"""
    _, err = site.run(script, *options, code=code)
    assert err.count("the Trainer's output_dir outputs is excluded") == bool(code)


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
    _, err = site.run(script, "--no-copy=out")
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
    _, err = site.run(script, "--no-copy=ckpt", "--no-copy=saves/c.pt", "--no-copy=d.pt")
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
    site.run(script, "--no-copy=ckpt")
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
        ("", ["--set=launch.copy_gb=0.0000005"], {}, "does not need in .arignoteignore"),
    ],
)
def test_mistakes_stop_the_run_before_anything_is_sent(
    site, disk, patterns, options, given, message
):
    prepare(site, patterns, {"go.sh": "SECRET", "go.py": "SECRET"})
    (site.project / "data").symlink_to(disk)
    assert message in site.run("", *options, code=2, **given)[1]
    assert b"SECRET" not in site.traces_on()
