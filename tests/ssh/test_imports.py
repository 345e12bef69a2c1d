"""A remote import fails because a module was not copied, and the suggested fix works."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.ssh import command
from arignote.ssh.job import Job
from arignote.ssh.outside.named_paths import NamedPaths

FROM_PARENT = "sys.path.append(os.path.abspath('..'))\nfrom layers.small import WIDTH\n"


def put(folder, *paths, text="WIDTH = 4"):
    for path in (folder / path for path in paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def last_line(site, script, *options, **given):
    return site.run(script, *options, code=1, **given)[1].splitlines()[-1]


def suggested_copies(line):
    return shlex.split(re.search("Add (--copy .*?) to upload ", line)[1])


def suggested_command(line):
    """Return Arignote's options and the `env` command in the advice to run from the root."""
    words = shlex.split(re.search(r"`cd \.\. && arignote run (.*)`", line)[1])
    return words[: words.index("env")], words[words.index("env") :]


@pytest.fixture
def root(site):
    """The project's root. Runs start in its subdirectory `trainer`."""
    root, site.project = site.project, site.project / "trainer"
    site.project.mkdir()
    put(root, "layers/__init__.py", "layers/small.py")
    (site.bin / "env").symlink_to(shutil.which("env"))
    return root


def test_both_fixes_for_an_import_from_the_parent_directory_work(site, root):
    line = last_line(site, FROM_PARENT, arguments=["--out", "../out"])
    assert "me@b could not import layers from " in line and f"uploads all of {root} " in line
    assert suggested_copies(line) == ["--copy", str(root / "layers")]
    site.run(FROM_PARENT, *suggested_copies(line))

    options, (program, *arguments) = suggested_command(line)
    assert options == ["--hosts", "localhost,me@b", "--set", "launch.launcher=ssh"]
    assert arguments == ["-C", "trainer", "python", "train.py", "--out", "../out"]
    with (site.project / "train.py").open("a") as file:
        file.write("write(f'{sys.argv[2]}/{rank}', str(WIDTH))")
    site.project = root
    put(root.parent, "out/unrelated", text="NOT FOR OTHER HOSTS")
    site.run("", program=program, arguments=arguments)
    assert site.files(root / "out") == {"0": "4", "1": "4"}
    assert b"NOT FOR OTHER HOSTS" not in site.traces_on()


def test_the_suggested_command_keeps_the_options_and_their_paths(site, root):
    put(site.project, "my settings.toml", text="")
    put(root.parent, "corpus/a")
    typed = ["-c", "my settings.toml", "--restarts=0", "--set=launch.threads=1"]
    typed += ["--copy=../layers", "--copy=../../corpus", "--copy=.."]
    options, _ = suggested_command(site.run("", *typed, code=2)[1])
    assert options == [
        *("--hosts", "localhost,me@b"),
        *("--set", "launch.launcher=ssh", "--set", "launch.threads=1"),
        *("--config", str(site.project / "my settings.toml"), "--restarts", "0"),
        *("--copy", str(root.parent / "corpus")),
    ]


def test_the_suggested_command_stays_a_dry_run(site, root):
    options, _ = suggested_command(site.run("", "--dry-run", "--copy=..", code=2)[1])
    assert "--dry-run" in options


@pytest.mark.parametrize(
    ("script", "copied"),
    [
        ("sys.path.insert(0, '../layers')\nimport small", "layers"),
        ("sys.path.append('..')\ntry:\n    import alone\nfinally:\n    sys.path.pop()", "alone.py"),
        ("sys.path.insert(0, '..')\nfrom shadowed import WIDTH", "shadowed"),
    ],
    ids=["sibling directory", "restored sys.path", "directory of the same name"],
)
def test_the_suggested_copy_fixes_the_import(site, root, script, copied):
    put(root, "alone.py", "shadowed/__init__.py", "trainer/shadowed/notes.txt")
    put(site.project, ".arignoteignore", text="private/")
    line = last_line(site, script)
    assert suggested_copies(line) == ["--copy", str(root / copied)] and "env -C" not in line
    site.run(script, *suggested_copies(line))


@pytest.mark.parametrize(
    "script",
    [
        "rank and __import__('layers')",
        "sys.path.append('..')\nrank and __import__('nowhere')",
        "sys.path.append('..')\nif rank: raise ImportError(\"No module named 'json'\")",
    ],
    ids=["not on sys.path", "missing everywhere", "standard library"],
)
def test_other_import_errors_get_no_advice(site, root, script):
    assert "could not import" not in last_line(site, script)


@pytest.mark.parametrize(
    ("pattern", "script", "module", "path"),
    [
        ("data/", "import project.data.sets", "project.data", "project/data/"),
        (
            "local_*.py",
            "from project import local_rates",
            "project.local_rates",
            "project/local_rates.py",
        ),
        ("__init__.py", "from project import WIDTH", "project", "project/__init__.py"),
        ("lib/", "sys.path.append('lib')\nimport tools", "tools", "lib/"),
    ],
)
def test_an_excluded_module_is_named_with_the_line_that_includes_it(
    site, pattern, script, module, path
):
    put(site.project, "project/__init__.py", "project/data/sets.py", "project/local_rates.py")
    put(site.project, "lib/tools.py")
    put(site.project, ".arignoteignore", text=pattern)
    line = last_line(site, script)
    assert f"me@b could not import {module}, because {path} is excluded by .arignoteignore" in line
    put(site.project, ".arignoteignore", text=f"{pattern}\n{re.search('`(!.*)`', line)[1]}")
    site.run(script)


def test_an_excluded_directory_is_not_blamed_for_an_installed_package_of_its_name(site):
    put(site.project, "click/run-1/config.py")
    put(site.project, ".arignoteignore", text="click/")
    script = "if rank: raise ImportError(\"No module named 'click'\")"
    assert "could not import" not in last_line(site, script)


@pytest.fixture
def refusal(tmp_path, monkeypatch):
    """Return a function that gives the error for `--copy ..` in a directory below the home."""
    monkeypatch.setenv("HOME", str(tmp_path.resolve()))

    def refuse(directory, *files, words=("train.py",)):
        put(tmp_path / directory, "train.py", *files, text="true")
        monkeypatch.chdir(tmp_path / directory)
        with pytest.raises(UserError, match=r"Pass only the files or subdirectories") as error:
            Job(Launch(), words, {}, copies=[Path.cwd().parent]).check()
        return str(error.value)

    return refuse


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        (["train.py", "a b"], "python train.py 'a b'"),
        (["-m", "train"], "python -m train"),
        (["go.sh"], "bash go.sh"),
        (["accelerate", "launch", "train.py"], "accelerate launch train.py"),
    ],
)
def test_copying_the_parent_directory_suggests_running_from_it(refusal, words, shown):
    error = refusal("project/trainer", "go.sh", words=words)
    assert f"`cd .. && arignote run env -C trainer {shown}`" in error
    assert "all of ~/project except for the paths in ~/project/.arignoteignore" in error


@pytest.mark.parametrize(
    "place", [["trainer"], ["Documents/trainer"], ["project/trainer", ".arignoteignore"]]
)
def test_running_from_the_parent_is_not_suggested_if_it_uploads_private_files(refusal, place):
    assert "env -C" not in refusal(*place)


def test_excluded_arguments_and_scripts_are_found_after_env(site, root):
    put(root, "trainer/go.py", "trainer/last.pt", "data/a.pt", "unrelated.pt", text="")
    site.project = root
    (root / ".arignoteignore").write_text("*.pt")
    words = ["-C", "trainer", "python", "go.py", "--resume=last.pt", "../data/a.pt", "unrelated.pt"]
    _, err = site.run("", program="env", arguments=words)
    assert re.findall(r"the argument (\S+) is excluded", err) == ["last.pt", "../data/a.pt"]
    (root / ".arignoteignore").write_text("go.py")
    for script in (["go.py"], ["-m", "go"]):
        _, err = site.run("", program="env", arguments=[*words[:3], *script], code=2)
        assert "cannot run trainer/go.py on me@b, because the file is excluded" in err


def test_missing_arguments_are_looked_up_from_the_directory_of_env(site, disk, root):
    put(disk, "a", "b"), put(root, "trainer/go.py", text="")
    site.project = root
    # The second path would only exist if it started from the root.
    words = ["-C", "trainer", "python", "go.py", "../../only here/a", "../only here/b"]
    _, err = site.run("", "--set=launch.copy_gb=0", program="env", arguments=words)
    assert re.findall("the argument '(.*)' is a path outside", err) == ["../../only here/a"]


@pytest.mark.parametrize("option", [["-C", "trainer"], ["-Ctrainer"], ["--chdir=trainer"]])
def test_a_command_after_env_is_read_in_its_own_directory(tmp_path, monkeypatch, option):
    root = tmp_path.resolve() / "project"
    put(root, "trainer/go.sh", text="#!/bin/sh\necho $EPOCHS")
    monkeypatch.chdir(root)
    words = ["env", *option, "A=1", "./go.sh", "../data", "--out=../../results"]
    paths = [one.path for one in NamedPaths(root, words, []).spellings()]
    assert paths == [root.parent / "results"]
    assert command.is_shell_script(words) and command.variables_in(words)[1] == {"EPOCHS"}
    assert not command.is_shell_script(["env", *option, "python", "train.py"])
