"""A release has all tests of the promises, and the shards have every case."""

import os
import re
import signal
import subprocess
import sys
from functools import cache

import pytest
from tiers import durations, rotation, runner, stages
from tiers.stages import ROOT, Stage


def store(rows):
    lines = (f"test-slow {seconds} {case}\n" for case, seconds in rows.items())
    durations.FILE.write_text("".join(["#\n", *lines]))


@pytest.fixture
def own_durations(tmp_path, monkeypatch):
    monkeypatch.setattr(durations, "FILE", tmp_path / "durations.txt")
    store({})


def test_the_parts_keep_to_the_budget_and_come_up_in_turn(own_durations):
    timed = {f"tests/x/test_{n}.py::test_a[{m}]": 7 * n for n in range(30) for m in range(5)}
    store(timed)
    cases = [*timed, *(f"tests/x/test_new.py::test_a[{n}]" for n in range(20))]
    parts = rotation.parts([*cases, "tests/formats/test_a.py::test_a"])
    assert sorted(case for part in parts for case in part) == sorted(cases)
    for part in parts:
        seconds = durations.wall_seconds(part, rotation.JOBS)
        assert rotation.BUDGET_SECONDS / 2 < seconds <= rotation.BUDGET_SECONDS
    chosen = [rotation.choose(cases[::-1], n) for n in range(1, len(parts) + 2)]
    assert chosen == [*map(set, parts), set(parts[0])]


def test_a_short_file_stays_whole_and_a_long_case_gets_a_part(own_durations):
    short = {f"tests/x/test_a.py::test_a[{n}]": 1 for n in range(9)}
    long = {f"tests/x/test_b.py::test_b[{n}]": 2 * rotation.BUDGET_SECONDS for n in range(2)}
    store(short | long)
    one, other = rotation.parts(short | long)
    assert one.keys() >= short.keys() and len(other) == 1


def test_a_case_without_a_time_is_expected_to_be_long(own_durations):
    store({"a[quick]": 0.3, "a[new]": "?", "b[long]": 400})
    found = durations.expected(["a[quick]", "a[new]", "b[new]", "c"])
    assert list(found.values()) == [0.3, durations.UNTIMED_SECONDS, 400, durations.UNTIMED_SECONDS]


def test_new_durations_replace_the_stored_ones(own_durations, tmp_path):
    slow = [f"tests/x/test_a.py::test_a[{case}]" for case in ("a b", "c.d", "skipped", "failed")]
    quick = ["tests/x/test_a.py::TestB::test_b", "tests/x/test_a.py::test_c"]
    store({slow[0]: 9, slow[1]: 4, slow[2]: 7, "gone": 5})
    (tmp_path / "report.xml").write_text(
        """<testsuite><testcase classname="tests.x.test_a" name="test_a[a b]" time="2"/>
        <testcase classname="tests.x.test_a" name="test_a[skipped]" time="0"><skipped/></testcase>
        <testcase classname="tests.x.test_a" name="test_a[failed]" time="99"><error/></testcase>
        <testcase classname="tests.x.test_a.TestB" name="test_b" time="1.5"/>
        <testcase classname="tests.x.test_a" name="test_c" time="0.5"/>
        <testcase time="0.004"/></testsuite>"""
    )
    cases = dict.fromkeys(slow, "test-slow") | dict.fromkeys(quick, "test")
    durations.store(cases, durations.results_in(tmp_path / "report.xml"))
    seconds = {case: row.seconds for case, row in durations.read().items()}
    assert seconds == dict(zip([*slow, quick[0]], (2, 4, 7, None, 1.5), strict=True))


def test_the_makefile_has_the_stages_and_their_marks():
    text = (ROOT / "Makefile").read_text()
    shards = stages.shards(2)
    for stage in [*shards, *stages.of_release(0)]:
        assert re.search(rf"^{stage.words[0]}:", text, re.M), stage
        assert all(f"$({word.partition('=')[0]}" in text for word in stage.words[1:]), stage
    assert all(f'-m "{marks}"' in text for marks in stages.SELECTIONS.values())
    assert f"JOBS ?= {rotation.JOBS}" in text
    assert len({one.name for one in shards}) == len(shards)


def test_each_file_that_reads_a_stored_release_tests_a_promise():
    imports = r"^(import|from) (releases|stored|stored_mirror)\b"
    reads = re.compile(f'{imports}|formats/releases|"git", "archive"', re.M)
    files = [file for file in ROOT.glob("tests/**/test_*.py") if reads.search(file.read_text())]
    names = {file.relative_to(ROOT).as_posix() for file in files if not file.samefile(__file__)}
    assert names and [name for name in names if not rotation.is_promise(f"{name}::")] == []


@cache
def collected(*words):
    """Return the cases that this command of make would run, without setting anything up."""
    variables = {k: v for k, v in os.environ.items() if not k.startswith(("MAKE", "MFLAGS"))}
    command = "make", "--dry-run", "--old-file=setup", *words
    lines = subprocess.check_output(command, cwd=ROOT, env=variables, text=True)
    arguments = re.findall(r"python -m pytest (.*)", lines.replace("\\\n", ""))[-1]
    command = f"set -f; {sys.executable} -m pytest {arguments} -n0 --cold --collect-only"
    listed = subprocess.check_output(command, shell=True, cwd=ROOT, text=True)
    # `make test-slurm` has the whole folder tests/cluster, and the other commands skip its cases.
    return {line for line in listed.splitlines() if re.match("tests/(?!cluster/)", line)}


def collected_by(chosen, *targets):
    # `make test` runs its tests through another target.
    words = [("pytest",) if one.name == "test" else one.words for one in chosen]
    return [collected(*its) for its in words if its[0] in targets]


@pytest.fixture(scope="module")
def every_case():
    return set(runner.collect("slow or not slow"))


@pytest.mark.slow
def test_a_release_has_every_test_of_the_promises_and_two_programs(every_case):
    release = stages.of_release(1)
    found = set().union(*collected_by(release, "pytest", "test-rest", "test-slow"))
    for path in rotation.PROMISES:
        its = {case for case in every_case if case.startswith(path)}
        assert its and its <= found, path
    assert [len(cases) for cases in collected_by(release, "test-programs")] == [2]


@pytest.mark.slow
def test_the_shards_have_every_case_once(every_case):
    parts = rotation.parts(collected("test-slow"))
    shards = stages.shards(len(parts))
    rotating = [shard for shard in shards if shard.words[-1].startswith("ROTATION=")]
    # Each collection takes many seconds, so the last part stands for all.
    assert len(rotating) == len(parts) and collected(*rotating[-1].words) == parts[-1].keys()
    others = [shard for shard in shards if shard not in rotating]
    found = collected_by(others, "pytest", "test-rest", "test-slow", "test-quiet")
    assert sorted(case for cases in (*found, *parts) for case in cases) == sorted(every_case)
    # The shards above skip these.
    programs = {case for case in every_case if case.startswith("tests/netlab/test_programs.py")}
    names = [one.words[1].partition("=")[2] for one in shards if one.words[0] == "test-programs"]
    assert collected("test-programs", f"PROGRAMS={' '.join(names)}") == programs


def test_the_shards_on_the_stand_in_have_every_file_on_hosts():
    files = [str(file.relative_to(ROOT)) for file in ROOT.glob("tests/cuda/hosts/test_*.py")]
    words = [shard.words[-1] for shard in stages.shards(1) if "CASES=slow" in shard.words]
    assert words.pop() == "WITHOUT=tests/cuda/hosts"
    assert sorted(" ".join(words).replace("TESTS=", "").split()) == sorted(files)


class StandIns:
    """A Makefile with the shards a, b and c, each of which runs the shell lines in its file."""

    def __init__(self, root, capfd):
        self.root, self._capfd, self.hint = root, capfd, ""
        (root / "Makefile").write_text("a b c:\n\t@echo $@ >> ran; REPORT=$(REPORT) sh $@.sh\n")
        for name in "abc":
            self.write(name, "")

    def write(self, name, lines):
        (self.root / f"{name}.sh").write_text(f"{lines}\n")

    def run(self, code=0):
        """Return the shards that have run, and the results in the table."""
        (ran := self.root / "ran").write_text("")
        shards = [Stage(name, (name,)) for name in "abc"]
        assert runner.run_shards(shards, self.root / "reports", self.root) == code
        out = self._capfd.readouterr().out
        self.hint = "".join(re.findall("SHARDS='(.*)'", out))
        return "".join(ran.read_text().split()), re.findall(r"^[abc] +(not run|\w+)", out, re.M)


@pytest.fixture
def stand_ins(tmp_path, capfd, monkeypatch):
    monkeypatch.delenv("SHARDS", raising=False)
    return StandIns(tmp_path, capfd)


def test_after_an_interruption_the_hint_names_what_is_left(stand_ins, monkeypatch):
    stand_ins.write("b", f"kill -INT {os.getpid()}")
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert stand_ins.run(code=130) == ("ab", ["passed", "interrupted", "not run"])
    finally:
        signal.signal(signal.SIGINT, before)
    stand_ins.write("b", "")
    monkeypatch.setenv("SHARDS", stand_ins.hint)
    assert stand_ins.run() == ("bc", ["passed", "passed"]) and not stand_ins.hint


ONLY_SKIPPED = '<testcase classname="tests.x.test_a" name="a" time="0"><skipped/></testcase>'


@pytest.mark.parametrize("lines", ["exit 1", f"echo '<a>{ONLY_SKIPPED}</a>' > $REPORT"])
def test_a_shard_that_has_not_passed_hides_no_other(stand_ins, lines):
    stand_ins.write("a", lines)
    assert stand_ins.run(code=1) == ("abc", ["FAILED", "passed", "passed"])
    assert stand_ins.hint == "a"


def test_an_unknown_shard_is_refused(stand_ins, monkeypatch, capfd):
    monkeypatch.setenv("SHARDS", "a d")
    with pytest.raises(SystemExit, match="2"):
        stand_ins.run()
    assert capfd.readouterr().out == "error: SHARDS has d: expected some of a b c\n"


def test_a_variable_in_the_shell_does_not_narrow_a_shard(stand_ins, monkeypatch):
    monkeypatch.setenv("ROTATION", "3")
    monkeypatch.setenv("MAKEFLAGS", "FILES=tests/x")
    stand_ins.write("a", 'test -z "$ROTATION$FILES"')
    assert stand_ins.run()[1] == ["passed"] * 3
