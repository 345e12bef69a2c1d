"""`.arignoteignore` matches the same paths as git, and an unusable file is an error."""

import os
import random
import shutil
import subprocess
import sys

import pytest

from arignote.base.errors import UserError
from arignote.ssh.disk import ignore, privacy
from arignote.ssh.disk.tree import Scan, unpacked

NAMES = ("a", "ab", "b.pt", "c d", "data", "keys.py", "#x", "!y")
PARTS = ("a", "ab", "b.pt", "c d", "data", "*", "*", "**", "*.py", "*.pt", "a*", "?", "[ab]")
ODD_LINES = ("", "# a", "#x", r"\#x", r"\!y", "a  ", r"c\ d", " a", "[a", "/", "!", "a[!x]ab")


@pytest.fixture
def load(tmp_path):
    """Return a function that writes and loads an ignore file in the directory `project`."""
    (root := tmp_path.resolve() / "project").mkdir()

    def load(data):
        (root / ignore.FILE).write_bytes(data.encode() if isinstance(data, str) else data)
        ignore.load(root, privacy.why_never_copied)

    load.root = root
    yield load
    ignore.load(tmp_path, privacy.why_never_copied)


def create(top, *paths):
    for path in paths:
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).touch()


def scanned(root):
    tree = dict(Scan(root, is_filtered=True).folders())
    return {path for path in unpacked(tree, tree) if (root / path).is_file()} - {ignore.FILE}


def draw_pattern(draw):
    if draw.random() < 0.15:
        return draw.choice(ODD_LINES)
    middle = "/".join(draw.choices(PARTS, k=draw.choice((1, 1, 1, 2, 2, 3))))
    return draw.choice(("", "", "/", "!", "!", "!/")) + middle + draw.choice(("", "", "/"))


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_random_patterns_exclude_the_same_files_as_in_git(load):
    root, draw = load.root, random.Random(0)
    subprocess.run(["git", "init", "-q", root], check=True)
    create(root, "a/ab/keys.py")
    for _ in range(80):
        path = root.joinpath(*draw.choices(NAMES, k=draw.randint(2, 4)))
        if not (path.exists() or any(parent.is_file() for parent in path.parents)):
            create(root, path)
    files = scanned(root)
    command = ["git", "ls-files", "-z", "--others", f"--exclude-from={ignore.FILE}"]
    examples = [["*", "!*.py"], ["a/**", "!a/ab"], ["data/", "!data/a"], ["*", "!*/", "!*.py"]]
    examples += [[draw_pattern(draw) for _ in range(draw.randint(1, 5))] for _ in range(500)]
    for lines in examples:
        try:
            load("\n".join(lines))
        except UserError:
            # Git silently misses the files of an indented pattern.
            assert any(line.startswith(" ") for line in lines), lines
            continue
        listed = subprocess.run(command, cwd=root, check=True, capture_output=True, text=True)
        expected = set(listed.stdout.split("\0")) & files
        assert scanned(root) == expected, lines
        assert {file for file in files if not ignore.excludes(root / file)} == expected, lines


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r", " \t\n"])
def test_files_from_any_editor_are_read_alike(load, encoding, end):
    create(load.root, "résumé/a", "b.pt", "kept")
    load(f"résumé/{end}*.pt{end}".encode(encoding))
    assert scanned(load.root) == {"kept"}


@pytest.mark.parametrize("pattern", ["caf\u00e9/", "cafe\u0301/"])
def test_accents_match_in_either_unicode_form(load, pattern):
    create(load.root, "a/caf\u00e9/x", "b/cafe\u0301/x", "cafe/x")
    load(pattern)
    assert scanned(load.root) == {"cafe/x"}


def test_patterns_match_file_names_in_an_ascii_locale(load):
    create(load.root, "résumé")
    load("résumé")
    code = (
        "import os, pathlib; from arignote.ssh.disk import ignore; "
        "ignore.load(pathlib.Path.cwd(), str); "
        "assert ignore.excluded_in(os.getcwd(), os.listdir())"
    )
    environment = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    subprocess.run([sys.executable, "-c", code], cwd=load.root, env=environment, check=True)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("résumé/".encode("latin-1"), "not a UTF-8 text file"),
        ("notes/".encode("utf-16-le"), "not a UTF-8 text file"),
        ("notes/".encode("utf-16"), "not a UTF-8 text file"),
        ("данные".encode("utf-16-le"), "not a UTF-8 text file"),
        (b"a\n" + "notes/".encode("utf-16-be"), "not a UTF-8 text file"),
        pytest.param("#" * 2**20 + "\n", "larger than the limit of 1 MiB", id="oversized"),
        ("a\ndata\\private", "line 2 .* use forward slashes"),
        ("notes\\", "line 1 .* not a valid pattern"),
        ("[z-a]", "line 1 .* not a valid pattern"),
        ("run[[:digit:]]", "line 1 .* use a range"),
    ],
)
def test_an_unusable_file_is_an_error(load, data, message):
    with pytest.raises(UserError, match=message):
        load(data)


@pytest.mark.parametrize(
    ("text", "missed", "fixed"),
    [
        ("./notes/", "notes", "/notes/"),
        ("  notes/", "notes", "notes/"),
        ("notes/\u00a0", "notes", "notes/"),
        ("\u200bnotes/", "notes", "notes/"),
        ("notes/  # mine", "notes", "notes/"),
        ("./data/raw\t# large", "data/raw", "/data/raw"),
        ("*.csv\n!a.csv # labels", "notes/a.csv", "!a.csv"),
    ],
)
def test_a_pattern_that_misses_its_path_is_an_error(load, text, missed, fixed):
    create(load.root.parent, "project/notes/a.csv", "linked/raw/b")
    (load.root / "data").symlink_to("../linked")
    with pytest.raises(UserError, match=f"does not match {missed}: .* to `{fixed}`"):
        load(text)


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("./build/\ndist/  # wheels\n  # take", {"take", "take #2"}),
        ("./take\ntake", {"take #2"}),
        ("take #2", {"take"}),
    ],
)
def test_a_dot_slash_or_comment_that_misses_nothing_is_accepted(load, text, kept):
    create(load.root, "take", "take #2")
    load(text)
    assert scanned(load.root) == kept


@pytest.mark.parametrize("make", [os.mkdir, os.mkfifo, lambda path: path.symlink_to("gone")])
def test_something_that_is_not_a_file_is_an_error(load, make):
    make(load.root / ignore.FILE)
    with pytest.raises(UserError, match="not a UTF-8 text file"):
        ignore.load(load.root, privacy.why_never_copied)


def test_gitignore_is_not_read(load):
    create(load.root, "data/a")
    (load.root / ".gitignore").write_text("data/")
    load("")
    assert "data/a" in scanned(load.root)


def test_patterns_apply_through_symlinks_but_not_to_other_outside_paths(load):
    root, top = load.root, load.root.parent
    create(top, "linked/private/a", "linked/a.csv", "linked/b", "whole/a", "other/a.csv")
    create(root, "store/private", "store/b")
    for name, target in {"data": "../linked", "raw": "../whole", "inner": "store"}.items():
        (root / name).symlink_to(target)
    load("data/private/\n*.csv\nraw/\n/inner/private\n")
    assert scanned(top / "linked") == {"b"}
    assert scanned(top / "whole") == set()
    assert scanned(top / "other") == {"a.csv"}
    assert scanned(root) == {"store/b"}
    assert ignore.excluded_symlinks() == [str(root / "raw")]


def test_an_excluded_directory_is_never_read(load, monkeypatch):
    create(load.root, "data/deep/a", "src/a")
    visited, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: visited.append(path) or scandir(path))
    load("data/")
    dict(Scan(load.root, is_filtered=False, before_reading=visited.append).folders())
    assert visited == [str(load.root), f"{load.root}/src", "", "src/"]


def test_the_python_copy_keeps_the_environment_but_no_excluded_file(load, tmp_path):
    root = load.root
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", root / ".venv"], check=True)
    (packages,) = root.glob(".venv/lib/python*/site-packages")
    create(root, "private/key.py", "mine/__init__.py", "mine/a.csv", ".venv/src/ed/lib.py")
    create(packages, "installed/lib/a.csv")
    (packages / "editable.pth").write_text(str(root / ".venv/src/ed"))
    for name in ("private/key.py", "private", "mine"):
        (packages / name.split("/")[-1]).symlink_to(root / name)
    (root / ignore.FILE).write_text(".venv\nlib/\nprivate/\n*.csv\n")
    code = f"""
import sys, pathlib
before = list(sys.path)
sys.path += {sys.path!r}
import pathspec
from arignote.ssh.disk import ignore, privacy
from arignote.ssh.python.contents import Contents
sys.path[:] = before
ignore.load(pathlib.Path.cwd(), privacy.why_never_copied)
print(*Contents().files, sep="\\n")
"""
    done = subprocess.run(
        [root / ".venv/bin/python", "-I", "-c", code], cwd=root, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    files = {path for path in done.stdout.splitlines() if path.startswith(f"{root}/")}
    assert f"{root}/.venv/src/ed/lib.py" in files
    in_packages = {os.path.relpath(f, packages) for f in files if f.startswith(str(packages))}
    assert in_packages == {"installed/lib/a.csv", "mine/__init__.py", "editable.pth"}
