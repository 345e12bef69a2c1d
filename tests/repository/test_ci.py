"""`.ci/run` installs what the tests need, stops at a failure, and reports where the time went."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import skips
import slowest

ROOT = Path(__file__).parents[2]
PARTS = ["apt", "setup", "test", "extended", "emulator", "cuda", "total"]


def run_ci(folder, fakes):
    """Run a copy of the script with fake commands only, so that it installs and tests nothing."""
    fakes = dict.fromkeys(("ip", "nft", "rsync", "g++", "wirefilter", "rm"), "") | fakes
    for name, script in (fakes | {"id": "echo 0"}).items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    (folder / "dirname").symlink_to(shutil.which("dirname"))
    (folder / ".ci").mkdir()
    (folder / ".ci/run").write_text((ROOT / ".ci/run").read_text().replace(":/usr/sbin:/sbin", ""))
    command = shutil.which("bash"), folder / ".ci/run"
    return subprocess.run(command, env={"PATH": str(folder)}, capture_output=True, text=True)


@pytest.mark.parametrize("can_install", [True, False])
def test_ci_installs_a_missing_sshd_or_fails(tmp_path, can_install):
    fakes = {"apt-get": f'echo "$@"; exit {int(not can_install)}'}
    done = run_ci(tmp_path, fakes | {"make": f'echo "make with ${skips.VARIABLE}"'})
    assert "--no-install-recommends openssh-server\n" in done.stdout
    assert (done.returncode == 0) == can_install
    assert done.stdout.count("make with 1\n") == (5 if can_install else 0)


@pytest.mark.parametrize(
    ("failing", "code", "parts"), [("none", 0, PARTS), ("test", 3, [*PARTS[:3], "total"])]
)
def test_ci_prints_the_time_of_each_part_that_ran(tmp_path, failing, code, parts):
    done = run_ci(tmp_path, {"sshd": "", "make": f'[ "$1" != {failing} ] || exit 3'})
    assert done.returncode == code
    assert re.findall(r"(?m)^ +\d+:\d\d  (\w+)$", done.stdout) == parts


def test_the_slowest_tests_of_all_reports_are_listed(tmp_path):
    case = '<testcase file="tests/{0}/more/test_a.py" name="test_{1}" time="{1}"/>'
    for name, times in (("a", range(15)), ("b", range(15, 30))):
        cases = "".join(case.format(name, seconds) for seconds in times)
        (tmp_path / name).write_text(f"<testsuite>{cases}</testsuite>")
    command = sys.executable, slowest.__file__, tmp_path / "a", tmp_path / "b"
    output = subprocess.check_output(command, text=True)
    assert "   330  tests/b\n   105  tests/a\n" in output
    assert re.findall(r"::test_(\d+)", output) == [str(number) for number in range(29, 9, -1)]
