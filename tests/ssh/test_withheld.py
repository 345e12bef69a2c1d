"""Messages about files that a remote host does not get, or that it shares with other hosts."""

import os

import pytest

NATIVE = """
import posix
out = sys.argv[2]
def native_write(path, text="x"):
    posix.access(os.path.dirname(path), os.F_OK) or posix.mkdir(os.path.dirname(path))
    file = posix.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.write(file, text.encode()), os.close(file)
def native_read(path):
    return os.read(posix.open(path, os.O_RDONLY), 100).decode()
"""
"""The `posix` module is not patched, so it behaves like a native library."""
ADVICE = "If your script needs them, add "


def make(root, *paths):
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text("PRIVATE")


def shell(site, *lines):
    """Write a shell script, and return the options with which `site.run` starts it."""
    (site.project / "start.sh").write_text("\n".join(["#!/bin/sh", *lines, ""]))
    (site.project / "start.sh").chmod(0o755)
    return {"program": "./start.sh"}


def test_a_failure_names_only_the_changed_files_that_the_host_did_not_get(site, disk):
    make(disk, "run_old.txt", "run_shards/old")
    script = f"""{NATIVE}
if not rank:
    for suffix in ("_vocab.json", "_shards/new", "_fetched", ".log", ".env"):
        native_write(out + suffix)
    write(out + "_by_python")
else:
    native_write(out + "_by_remote")
barrier()
rank and open(out + "_fetched").read() and native_read(out + "_vocab.json")
"""
    _, err = site.run(script, arguments=["--out", f"{disk}/run"], code=1)
    assert f"{ADVICE}--copy '{disk}/run_shards' --copy '{disk}/run_vocab.json' to send" in err
    assert "run_old" not in err and "some of your local files" not in err
    assert b"PRIVATE" not in site.traces_on()


@pytest.mark.parametrize("exists", [False, True], ids=["new output", "existing output"])
def test_the_suggested_copy_lets_native_code_read_the_file(site, disk, exists):
    make(disk, *["run/old"] * exists)
    script = f"""{NATIVE}
rank or native_write(out + "_vocab.json", sys.argv[3])
barrier()
sys.argv[3] == "python" and open(out + "_vocab.json").read()
assert native_read(out + "_vocab.json") == sys.argv[3]
"""
    option = f"--copy={disk}/run_vocab.json"

    def run(text, *options, code=0):
        for mark in site.homes.glob("barrier*"):
            mark.unlink()
        return site.run(script, *options, arguments=["--out", f"{disk}/run", text], code=code)[1]

    # The first run leaves its version of the file on the remote host.
    run("python")
    assert ADVICE not in run("second", option)
    assert ADVICE in run("third", code=1)
    run("fourth", option)
    assert (disk / "run_vocab.json").read_text() == "fourth"


def test_the_copied_file_survives_a_restart(site, disk):
    make(disk, "run/old", "run.pt")
    script = f"""{NATIVE}
assert native_read(out + ".pt") == "PRIVATE"
barrier()
rank and not start and os.kill(os.getpid(), 9)
"""
    options = "--restarts=1", f"--copy={disk}/run.pt"
    _, err = site.run(script, *options, arguments=["--out", f"{disk}/run"])
    assert "restart 1 of 1" in err and "backup" not in err and "left over" not in err
    assert not (disk / "run.pt").is_symlink() and site.files(disk).keys() == {"run/old", "run.pt"}


def test_a_shell_script_is_told_about_existing_files_at_the_start(site, disk):
    make(disk, "run.pt", "run.env", "running")
    given = shell(site, '[ -f "$2.pt" ] && echo "found $RANK"', "true")
    out, err = site.run("", arguments=["--out", f"{disk}/run"], **given)
    assert f"{ADVICE}--copy '{disk}/run.pt' to send" in err.partition("starting 2 workers")[0]
    assert "found 1" not in out and b"PRIVATE" not in site.traces_on()
    out, err = site.run("", f"--copy={disk}/run.pt", arguments=["--out", f"{disk}/run"], **given)
    assert "found 1" in out and ADVICE not in err


def test_a_python_script_gets_no_message_about_existing_files(site, disk):
    make(disk, "run.pt")
    assert (
        "run.pt" not in site.run("assert not rank", arguments=["--out", f"{disk}/run"], code=1)[1]
    )


@pytest.mark.parametrize(
    ("option", "local", "remote", "is_said"),
    [
        ("--output_dir", "empty", "empty", True),
        ("--output_dir", "missing", "empty", True),
        ("--output_dir", "empty", "missing", False),
        ("--output_dir", "filled", "empty", False),
        ("--cache", "empty", "empty", False),
    ],
)
def test_an_empty_output_directory_is_announced(site, homes, option, local, remote, is_said):
    for host, state in (("shared", local), ("b", remote)):
        if state != "missing":
            (site.homes / host / "scratch").mkdir()
        if state == "filled":
            homes(host, "scratch/a")
    _, err = site.run("", arguments=[option, "~/scratch"])
    assert ("empty output directory ~/scratch will be shared with me@b" in err) == is_said


def offered(err):
    return err.rpartition("Add ")[2].partition(" to u")[0]


@pytest.mark.parametrize("read", ["open", "native_read"])
def test_one_failure_offers_all_missing_arguments_as_given(site, homes, read):
    homes("shared", "first", "deep/in/second", "deep/in/other", "parts/a.tar", "parts/notes")
    homes("shared", "earlier", "own", "api_key.txt", "Documents/letter", ".ssh/config")
    homes("b", "own")
    (site.project / "other.py").write_text("")
    words = "--first ~/first --b=$HOME/deep/in/second '~/parts/*.tar' ~/own ~/typo"
    given = shell(
        site,
        "python other.py ~/earlier",
        f"python train.py {words} ~/api_key.txt ~/Documents ~/.ssh/config ~/",
    )
    script = f"""{NATIVE}
import subprocess
subprocess.run([sys.executable, "-c", ""])
{read}(out)
"""
    _, err = site.run(script, code=1, **given)
    assert offered(err) == "--copy ~/deep/in/second --copy ~/first --copy ~/parts/a.tar"


def test_a_hard_coded_path_is_offered_with_the_arguments(site, homes):
    homes("shared", "fixed", "passed", "earlier")
    (site.project / "other.py").write_text("")
    given = shell(site, "python other.py ~/earlier", "python train.py ~/passed")
    _, err = site.run("open(Path.home() / 'fixed')", code=1, **given)
    assert offered(err) == "--copy ~/fixed --copy ~/passed"


def test_relative_arguments_start_from_the_programs_directory(site):
    make(site.project.parent, "one", "two")
    (site.project / "sub").mkdir()
    given = shell(site, "cd sub", "python ../train.py ../../one ../../two ../start.sh")
    script = "[open(path) for path in sys.argv[1:]]"
    options = offered(site.run(script, code=1, **given)[1])
    assert options == " ".join(f"--copy {site.project.parent / name}" for name in ("one", "two"))
    site.run(script, *options.split(), **given)


@pytest.mark.parametrize(
    "script",
    [
        "assert not rank",
        "assert not rank, 'cannot connect to /database'",
        "exec(compile('assert not rank', '/torch/utils/data/dataloader.py', 'exec'))",
    ],
)
def test_another_error_offers_no_arguments(site, homes, script):
    homes("shared", "data")
    given = shell(site, "python train.py ~/data")
    assert "--copy" not in site.run(script, code=1, **given)[1]


def test_a_hidden_path_is_offered_but_a_link_to_a_personal_directory_is_not(site, homes):
    homes("shared", ".corpus", "Documents/letter")
    (site.homes / "shared/link").symlink_to("Documents")
    given = shell(site, "python train.py --text ~/.corpus ~/link")
    _, err = site.run(f"{NATIVE}native_read(out)", code=1, **given)
    assert offered(err) == "--copy ~/.corpus"


def test_the_limit_is_raised_for_all_arguments_at_once(site, homes):
    for name, size in (("small", 20_000), ("large", 1_500_000_000)):
        homes("shared", name)
        os.truncate(site.homes / "shared" / name, size)
    script, option = "open(os.path.expanduser(sys.argv[1]))", "--set=launch.copy_gb=0.00001"
    _, err = site.run(script, option, arguments=["~/small", "~/large"], code=1)
    assert offered(err) == "--set launch.copy_gb=2"
