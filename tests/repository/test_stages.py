"""`make test-release` runs every test that needs no GPU, and resumes after an interruption."""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections import Counter

import pytest
import stages
from stages import ROOT, STAGES


def collect(arguments):
    command = f"set -f; {sys.executable} -m pytest {arguments} -n0 --cold --collect-only"
    listed = subprocess.check_output(command, shell=True, cwd=ROOT, text=True)
    return [line for line in listed.splitlines() if line.startswith("tests/")]


def pytest_arguments(stage):
    """Return the arguments that a stage passes to pytest, without setting anything up."""
    variables = {
        k: v for k, v in os.environ.items() if not k.startswith(("MAKE", "MFLAGS", "REPORT"))
    }
    command = "make", "--dry-run", *shlex.split(STAGES[stage])
    lines = subprocess.check_output(command, cwd=ROOT, env=variables, text=True)
    return re.findall(r"(?:-m pytest|slurmlab --) (.*)", lines.replace("\\\n", ""))[-1]


@pytest.mark.slow
def test_the_stages_run_each_test_once():
    """This Python does not collect tests/cuda, so tests/gpu represents the emulator's stages."""
    names = [name for name in STAGES if name not in ("patches", "wheels", "cuda-slow-hosts")]
    found = Counter(case for name in names for case in collect(pytest_arguments(name)))
    assert found == Counter(collect("-m 'not real_gpu'"))


def test_the_weekly_workflow_lists_every_stage():
    workflow = (ROOT / ".github/workflows/weekly.yml").read_text()
    assert re.findall(r"(?m)^ {10}- ([\w-]+)$", workflow) == list(STAGES)


class Project:
    """A git repository with the stages a, b and c, each of which runs its own shell script."""

    def __init__(self, root, capfd):
        self.root, self._capfd = root, capfd
        (root / "Makefile").write_text("a b c:\n\t@echo $@ >> ran; REPORT=$(REPORT) sh $@.sh\n")
        for name in "abc":
            self.write(name, "")
        self.git("init")
        self.git("add", "Makefile")
        self.commit()

    def git(self, *arguments):
        author = "-c", "user.name=test", "-c", "user.email=test@example.com"
        subprocess.run(["git", *author, *arguments], cwd=self.root, check=True, capture_output=True)

    def commit(self):
        self.git("commit", "--allow-empty", "--no-gpg-sign", "--message=change")

    def write(self, name, script):
        (self.root / f"{name}.sh").write_text(f"{script}\n")

    def run(self, *names, code=0):
        """Return the stages that have run, and the results in the summary."""
        (ran := self.root / "ran").write_text("")
        assert stages.main(self.root / "reports", *names, root=self.root) == code
        self.output = self._capfd.readouterr().out
        results = re.findall(r"(?m)^[abc] +(not run|\w+)", self.output)
        return "".join(ran.read_text().split()), results


@pytest.fixture
def project(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr(stages, "STAGES", {name: name for name in "abc"})
    return Project(tmp_path, capfd)


@pytest.mark.extended
class TestRunning:
    def test_the_same_command_resumes_after_an_interruption(self, project):
        project.write("b", f"kill -INT {os.getpid()}")
        before = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            assert project.run(code=130) == ("ab", ["passed", "not run", "not run"])
        finally:
            signal.signal(signal.SIGINT, before)
        project.write("b", "")
        assert project.run() == ("bc", ["passed"] * 3)

    def test_a_failed_stage_does_not_stop_the_others_and_is_repeated(self, project):
        project.write("a", "exit 1")
        assert project.run(code=1) == ("abc", ["FAILED", "passed", "passed"])
        assert project.run(code=1)[0] == "a"

    def test_results_count_only_for_the_code_that_was_tested(self, project):
        project.run()
        project.commit()
        assert project.run()[0] == "abc"
        with (project.root / "Makefile").open("a") as file:
            file.write("# an uncommitted change\n")
        assert project.run()[0] == "abc"
        assert project.run()[0] == "abc"

    def test_a_named_stage_runs_even_if_it_has_passed(self, project):
        project.run()
        assert project.run("b") == ("b", ["passed"] * 3)

    def test_an_unknown_stage_is_an_error(self, project):
        assert project.run("a", "d", code=2) == ("", [])
        assert project.output == "error: there is no stage d. Choose from: a b c\n"

    def test_a_stage_forbids_skips_and_ignores_the_options_of_the_shell(self, project, monkeypatch):
        monkeypatch.delenv("TESTS_FORBID_SKIPS", raising=False)
        monkeypatch.setenv("PYTEST_ADDOPTS", "-k one")
        monkeypatch.setenv("MAKEFLAGS", "NARROW=tests/x")
        project.write("a", 'test -z "$PYTEST_ADDOPTS$NARROW" && test "$TESTS_FORBID_SKIPS"')
        assert project.run()[1] == ["passed"] * 3

    def test_the_summary_counts_each_case_once(self, project):
        cases = ["a", ""], ["b", ""], ["c", "<skipped/>"], ["d", "<failure/>"], ["d", "<error/>"]
        report = "".join(f'<testcase name="{name}">{child}</testcase>' for name, child in cases)
        project.write("a", f"echo '<testsuite>{report}</testsuite>' > $REPORT; exit 1")
        project.run("a", code=1)
        assert re.search(r"(?m)^a +FAILED +2 +1 +1 ", project.output)
