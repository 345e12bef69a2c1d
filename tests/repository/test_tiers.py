"""`make test-all` rotates its slow cases, and `make test-release` goes on where it has stopped."""

import os
import signal
import subprocess
from fnmatch import fnmatch

import pytest
from tiers import durations, rotation, runner, stages
from tiers.stages import ROOT, Stage

MAIN = [f"tests/netlab/test_a.py::test_{n}[{case}]" for n in range(1, 5) for case in range(n)]
OTHERS = [f"tests/runs/test_b.py::test_{n}[{case}]" for n in range(40) for case in range(3)]


def names_of(cases):
    return sorted(case.partition("[")[0] for case in cases)


def test_each_test_of_the_main_command_gets_one_case():
    for number in range(9):
        chosen = rotation.choose(MAIN + OTHERS, number)
        assert names_of(chosen & set(MAIN)) == sorted(set(names_of(MAIN)))
        assert 0 < len(chosen & set(OTHERS)) < 10
        assert chosen == rotation.choose((MAIN + OTHERS)[::-1], number)


def test_consecutive_numbers_reach_every_case():
    chosen = [rotation.choose(MAIN + OTHERS, 1000 + n) for n in range(3 * rotation.PARTS)]
    assert set().union(*chosen) == {*MAIN, *OTHERS}


def test_the_slow_files_are_divided_by_their_durations(monkeypatch):
    files = [file for shard in stages.slow_files() for file in shard]
    seconds = {f"{file}::test_a": 100.0 for file in files}
    monkeypatch.setattr(durations, "expected", lambda _: seconds)
    *full, last = shards = stages.slow_files()
    assert [file for shard in shards for file in shard] == files
    (size,) = set(map(len, full))
    assert len(last) <= size
    assert stages.MOST_SECONDS / 3 < 100 * size / stages.SLOW_JOBS < stages.MOST_SECONDS


def test_the_shards_have_every_file_once():
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    shards = stages.of_release()
    patterns = "test-slow-*", "test-slurm", "test-cuda-slow-[12]"
    named = [one for one in shards if any(fnmatch(one.name, pattern) for pattern in patterns)]
    for file in files:
        found = [path for one in named for path in one.paths if file.startswith(path)]
        # The last shard of CUDA has the files that lie directly in this folder.
        assert len(found) == (os.path.split(file)[0] != "tests/cuda"), file
    assert len({one.name for one in shards}) == len(shards)


def test_the_makefile_has_the_stages_and_their_marks():
    text = (ROOT / "Makefile").read_text()
    for stage in [*stages.of_release(), *stages.of_all(0)]:
        assert f"\n{stage.words[0]}:" in text
        assert all(f"$({word.partition('=')[0]}" in text for word in stage.words[1:]), stage
    assert all(f'-m "{marks}"' in text for marks in stages.SELECTIONS.values())


def test_new_durations_replace_the_stored_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(durations, "FILE", tmp_path / "durations.txt")
    slow = [f"tests/x/test_a.py::test_a[{case}]" for case in ("a b", "c.d", "new", "failed")]
    quick = ["tests/x/test_a.py::TestB::test_b", "tests/x/test_a.py::test_c"]
    rows = f"test-slow 9.0 {slow[0]}\ntest-slow 4.0 {slow[1]}\ntest 5.0 gone\n"
    durations.FILE.write_text(f"#\n{rows}")
    (tmp_path / "report.xml").write_text(
        """<testsuite><testcase classname="tests.x.test_a" name="test_a[a b]" time="2"/>
        <testcase classname="tests.x.test_a" name="test_a[failed]" time="99"><error/></testcase>
        <testcase classname="tests.x.test_a.TestB" name="test_b" time="1.5"/>
        <testcase classname="tests.x.test_a" name="test_c" time="0.5"/>
        <testcase time="0.004"/></testsuite>"""
    )
    cases = dict.fromkeys(slow, "test-slow") | dict.fromkeys(quick, "test")
    durations.store(cases, durations.results_in(tmp_path / "report.xml"))
    assert durations.expected("test") == {quick[0]: 1.5}
    assert durations.expected("test-slow") == dict(zip(slow, (2, 4, 3, 3), strict=True))


class Clone:
    """A repository with the shards a, b and c, each of which runs the shell lines in its test."""

    MAKEFILE = "a b c:\n\t@echo $@ >> .cache/ran; REPORT=$(REPORT) sh tests/x/test_$@.py\n"

    def __init__(self, root, capfd):
        self.root, self._capfd = root, capfd
        subprocess.run(["git", "init", "-q", root], check=True)
        files = {"Makefile": self.MAKEFILE, ".gitignore": ".cache", "src/code.py": "", "a.md": ""}
        for name, text in (files | {f"tests/x/test_{name}.py": "" for name in "abc"}).items():
            self.write(name, text)

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def run(self, code=0, has_stamps=True):
        """Return the shards that have run, and the results in the table."""
        self.write(".cache/ran", "")
        chosen = [Stage(name, (name,), (f"tests/x/test_{name}.py",)) for name in "abc"]
        folder = self.root / ".cache"
        assert runner.run(chosen, folder, has_stamps=has_stamps, root=self.root) == code
        *rows, total = self._capfd.readouterr().out.splitlines()[-4:]
        assert total.startswith("total")
        return "".join((folder / "ran").read_text().split()), [row[7:20].strip() for row in rows]


@pytest.fixture
def clone(tmp_path, capfd):
    return Clone(tmp_path, capfd)


def test_an_interrupted_release_skips_its_finished_shards(clone):
    clone.write("tests/x/test_b.py", f"[ -e .cache/go ] || kill -INT {os.getpid()}")
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert clone.run(code=130) == ("ab", ["passed", "interrupted", "not run"])
    finally:
        signal.signal(signal.SIGINT, before)
    clone.write(".cache/go", "")
    assert clone.run() == ("bc", ["passed before", "passed", "passed"])
    assert clone.run()[0] == ""
    assert clone.run(has_stamps=False)[0] == "abc"


@pytest.mark.parametrize(
    ("changed", "voided"),
    [
        ("src/code.py", "abc"),
        ("src/new.py", "abc"),
        ("tests/x/conftest.py", "abc"),
        ("tests/x/test_b.py", "b"),
        ("a.md", "c"),
        (".cache/ignored", ""),
    ],
)
def test_a_change_voids_the_shards_that_it_concerns(clone, changed, voided):
    clone.write("tests/x/test_c.py", "# It reads a.md.")
    clone.run()
    clone.write(changed, "# changed")
    assert clone.run()[0] == voided


ONLY_SKIPPED = '<testcase classname="tests.x.test_a" name="a" time="0"><skipped/></testcase>'


@pytest.mark.parametrize(
    ("lines", "result"),
    [
        ("exit 1", "FAILED"),
        (f"echo '{ONLY_SKIPPED}' > $REPORT", "FAILED"),
        ("echo >> tests/x/test_a.py", "FILES CHANGED"),
    ],
)
def test_a_shard_that_has_not_passed_is_repeated_and_hides_no_other(clone, lines, result):
    clone.write("tests/x/test_a.py", f"{lines}\n")
    assert clone.run(code=1) == ("abc", [result, "passed", "passed"])
    assert clone.run(code=1)[0] == "a"


def test_a_variable_in_the_shell_does_not_narrow_a_shard(clone, monkeypatch):
    monkeypatch.setenv("ROTATION", "3")
    monkeypatch.setenv("MAKEFLAGS", "FILES=tests/x")
    clone.write("tests/x/test_a.py", 'test -z "$ROTATION$FILES"')
    assert clone.run()[1] == ["passed"] * 3
